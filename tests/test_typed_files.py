"""Each file that people type reads the same however they save it, or is refused by name."""

import codecs

import pytest
import trio

from gossipcache.admin.admission import join_with_secret
from gossipcache.cli.options import read_token_argument
from gossipcache.daemon.listeners import load_tls_context
from gossipcache.daemon.token_file import TokenFile
from gossipcache.errors import UsageError
from gossipcache.files.exclude_files import read_exclude_files
from gossipcache.home.config_file import read_settings, update_config
from gossipcache.home.directory import Home
from gossipcache.home.identity import read_credentials
from gossipcache.home.private_files import read_key_seed
from gossipcache.ssh.destinations import read_hostfile

HEX = "0123456789abcdef" * 4


def save(path, data):
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    path.chmod(0o600)
    return path


def read_zone(path):
    return read_settings(Home(path.parent), {})["zone"]


def read_tokens(path):
    return [(token.secret, token.prefix) for token in trio.run(TokenFile(str(path)).load)]


def join(path, home_name="home"):
    home = Home(path.parent / home_name)
    join_with_secret(home, path, ())
    return read_credentials(home).cluster_id


KINDS = {
    "config": (read_zone, 'zone = "rack1"\n', "rack1"),
    "hosts": (read_hostfile, "gpu1\ngpu2\n", ["gpu1", "gpu2"]),
    "tokens": (read_tokens, f"write {HEX} prefix=a/\n", [(HEX, "a/")]),
    "invite": (lambda path: read_token_argument(str(path)), "gc1-abc\n", "gc1-abc"),
    "recovery key": (lambda path: read_key_seed(path, "").hex(), f"{HEX}\n", HEX),
    "exclusions": (lambda path: list(read_exclude_files(path)), "*.log\n", ["*.log"]),
}
FORMS = {
    "clean": str.encode,
    "mark": lambda text: text.encode("utf-8-sig"),
    "Windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "no final newline": lambda text: text.rstrip().encode(),
    "Latin-1 comment": lambda text: f"# für alle\n\n{text}\n".encode("latin-1"),
}


@pytest.fixture
def path(tmp_path):
    return tmp_path / "config.toml"


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", KINDS)
def test_typed_file_reads_the_same_in_every_form(path, kind, form):
    read, text, expected = KINDS[kind]
    assert read(save(path, FORMS[form](text))) == expected


@pytest.mark.parametrize("kind", KINDS)
def test_typed_file_is_refused_when_saved_as_utf_16(path, kind):
    read, text, _ = KINDS[kind]
    with pytest.raises(UsageError, match="UTF-16"):
        read(save(path, text.encode("utf-16")))


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("hosts", "gpu1, gpu2  # both"),
        ("hosts", '"gpu1","gpu2"'),
        ("hosts", "'gpu1' slots=4\ngpu2 8 all.q@gpu2 UNDEFINED"),
        ("tokens", f'write "{HEX}" prefix=“a/” label="the CI" # until May'),
        ("invite", '"gc1-abc" # from Ann'),
        ("recovery key", f"'{HEX}' # keep this"),
    ],
)
def test_typed_file_may_have_quotes_and_comments(path, kind, text):
    read, _, expected = KINDS[kind]
    assert read(save(path, text)) == expected


@pytest.mark.parametrize(
    ("kind", "line"),
    [("hosts", "gpu1 gpu2"), ("exclusions", "- *.log")],
)
def test_ambiguous_line_is_refused_by_its_number(path, kind, line):
    with pytest.raises(UsageError, match="line 2 of"):
        KINDS[kind][0](save(path, f"# first\n{line}\n"))


def test_exclusions_may_end_their_lines_with_carriage_returns(path):
    assert list(read_exclude_files(save(path, "*.log\r*.key\r"))) == ["*.log", "*.key"]
    assert list(read_exclude_files(save(path, "Icon[\r]\n"))) == ["Icon[\r]"]


def test_token_keeps_special_characters_inside_it(path):
    secret = f"#{HEX}\\'#\""
    assert read_tokens(save(path, f"read {secret}\n")) == [(secret, "")]


def test_update_config_keeps_comment_in_another_encoding(path):
    save(path, codecs.BOM_UTF8 + b"# f\xfcr alle\r\n")
    update_config(Home(path.parent), {"zone": "rack1"})
    assert b"# f\xfcr alle" in path.read_bytes()
    assert read_zone(path) == "rack1"


def test_cluster_secret_gives_the_same_cluster_with_a_mark(tmp_path):
    clean = join(save(tmp_path / "clean", HEX), "a")
    assert join(save(tmp_path / "marked", FORMS["Windows"](f"{HEX}\n")), "b") == clean


@pytest.mark.parametrize("text", [f'"{HEX}"', f"{HEX}  # lab", f"# lab\n{HEX}", f"{HEX}\n#lab"])
def test_cluster_secret_with_quotes_or_comment_is_refused_unless_meant(path, text):
    with pytest.raises(UsageError, match="quotes or a comment"):
        join(save(path, text))
    cluster_id = join(save(path, f"\n{text}"))
    assert join(save(path, text)) == cluster_id, "a member keeps its keys"


def test_gateway_certificate_is_refused_when_saved_as_utf_16(path):
    save(path, "-----BEGIN CERTIFICATE-----".encode("utf-16"))
    with pytest.raises(UsageError, match="UTF-16"):
        load_tls_context(str(path), None)


def test_node_keeps_keys_that_derive_from_a_mark(tmp_path):
    marked = FORMS["mark"](HEX)
    # After an empty line, the mark is a part of the secret. That is the changelog's upgrade step.
    cluster_id = join(save(tmp_path / "secret", b"\n" + marked))
    assert join(save(tmp_path / "secret", marked)) == cluster_id
    assert join(tmp_path / "secret", "new") != cluster_id
