"""Where the samples of each release are saved, and what to do when one no longer fits."""

from pathlib import Path

RELEASES_DIRECTORY = Path(__file__).parent / "releases"
RELEASES = sorted(path.name for path in RELEASES_DIRECTORY.iterdir())

ADVICE = """\
This change breaks the stores or the clusters of release {release}. Undo it, and do not save the
samples again. To extend a format, append a field with a default. Anything else needs a new version
of the store or the protocol; see "Changing a format" in CONTRIBUTING.md."""
