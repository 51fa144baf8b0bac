"""Ignore files in the manner of a dozen kinds of project select what Git selects."""

import os
import shutil
import subprocess

import pytest

from gossipcache.files.exclude_files import read_exclude_files
from gossipcache.files.scan import scan_tree
from gossipcache.model.path_filter import PathFilter
from gossipcache.system.disk import OsDisk

PROJECTS = {
    "macos": (
        b".DS_Store\nIcon\r\r\n._*\nNetwork Trash Folder\nTemporary Items\n*.icloud\n",
        ["Icon\r", "Icon", "._a", "Network Trash Folder/a", "src/Network/a.py", "Items", "Folder"],
    ),
    "emacs": (
        b"*~\n\\#*\\#\n/.emacs.desktop\n.\\#*\n*_flymake.*\n/elpa/\n",
        ["a~", "#a#", ".#a", "#a", "sub/.emacs.desktop", "a_flymake.py", "elpa/a", "sub/elpa/a"],
    ),
    "vim": (
        b"[._]*.s[a-v][a-z]\n!*.svg  # a drawing\n[._]*.un~\nSession.vim\n",
        [".a.swp", ".a.sva", ".a.svg", "_a.un~", "Session.vim", "drawing"],
    ),
    "windows": (
        b"\xef\xbb\xbfThumbs.db\r\n[Dd]esktop.ini\r\n$RECYCLE.BIN/\r\n~$*.doc*\r\nbuild\\out\r\n",
        ["Thumbs.db", "Desktop.ini", "$RECYCLE.BIN/a", "~$a.docx", "build/out", "buildout"],
    ),
    "python": (
        b"__pycache__/\n*.py[cod]\n*$py.class\n*.py,cover\npython/**/*.c\npython/.env\n",
        ["a/__pycache__/b", "a.pyc", "a$py.class", "a.py,cover", "a.py", "lib/a.c", ".env"],
    ),
    "node": (
        b"node_modules/\n*.{log,tmp}\n.env, .env.local\n.yarn/*\n!.yarn/patches\n'dist'\n",
        ["node_modules/a", "a.log", ".env", ".yarn/cache/a", ".yarn/patches/a", "dist/a"],
    ),
    "visual-studio": (
        b"[Bb]in/\nGenerated\\ Files/\n*- [Bb]ackup ([0-9]).rdl\nBackup of *.doc*\n*.e2e\n",
        ["Bin/a", "Generated Files/a", "a - Backup (1).rdl", "Backup of a.doc", "of", "a.doc"],
    ),
    "java": (
        b"target/\n!**/src/main/**/target/\nhs_err_pid*\n^build$\n.*\\.class\n../shared\n",
        ["target/a", "a/src/main/b/target/c", "hs_err_pid1", "build/a", "A.class", ".a.class"],
    ),
    "latex": (
        b"*.aux\n*.synctex(busy)\n*.[1-9]R\n*-blx.bib\n*.eledsec[1-9][0-9]\n\\!draft\n",
        ["a.aux", "a.synctex(busy)", "a.1R", "a-blx.bib", "a.eledsec10", "!draft", "a.tex"],
    ),
    "kernel": (
        b"*.o\n*.o.*\n*.tab.[ch]\nv[[:digit:]]*\n[![:alnum:].]*\n/include/config/\n!.clang-format\n",
        ["a.o", "a.o.d", "a.tab.c", "v1", "va", "_a", "include/config/a", "include/a.h"],
    ),
    "unity": (
        b"/[Ll]ibrary/\n/[Aa]ssets/**/*.pidb.meta\ninclude me\nexclude\n--force\n~/cache\n",
        ["Library/a", "Assets/a/b.pidb.meta", "include me", "exclude", "--force", "cache", "me"],
    ),
    "dataset": (
        b"/data/**\n!/data/**/\n!/data/**/*.dvc\nbroken[\ntrailing\\\n!\n/\ncaf\xe9.csv\nraw \n",
        ["data/a", "data/b/a.dvc", "broken[", "trailing", "caf\udce9.csv", "cafe.csv", "raw/a"],
    ),
}


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
@pytest.mark.parametrize("project", PROJECTS)
def test_scan_skips_what_git_ignores(tmp_path, project):
    root, (rules, files) = tmp_path / project, PROJECTS[project]
    for file in files:
        (root / file).parent.mkdir(parents=True, exist_ok=True)
        (root / file).touch()
    (root / ".gitignore").write_bytes(rules)
    path_filter = PathFilter.from_patterns((), (), read_exclude_files(root / ".gitignore"))
    tree = scan_tree(OsDisk(), root, follow_links=False, path_filter=path_filter)
    scanned = set(map(os.fsdecode, tree.entries))

    git = ["git", "-c", "core.excludesFile=", f"--git-dir={tmp_path / 'git'}", "--work-tree=."]
    subprocess.run([*git, "init", "--quiet"], cwd=root, check=True)
    paths = os.fsencode("\0".join(files))
    command = [*git, "check-ignore", "-z", "--stdin"]
    ignored = subprocess.run(command, cwd=root, input=paths, capture_output=True, check=True).stdout
    assert [file for file in files if file not in scanned] == os.fsdecode(ignored).split("\0")[:-1]
