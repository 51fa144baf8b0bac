"""Read and edit `config.toml`, the only place where settings persist."""

import os
import stat
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

lazy import tomlkit

from gossipcache.errors import NotPermitted, UsageError
from gossipcache.home.command_locks import lock_config
from gossipcache.home.directory import Home, SettingValues
from gossipcache.home.private_files import write_private_file
from gossipcache.home.settings import Settings, load_settings, parse_config, to_toml_value
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import is_present, resolve_symlinks
from gossipcache.system.text import read_typed_text
lazy from gossipcache.system.disk import has_access


def read_config_text(home: Home) -> str:
    """Return the text of `config.toml`, which is empty if the file does not exist."""
    try:
        return read_typed_text(home.config_path)
    except FileNotFoundError:
        return ""
    except NotADirectoryError as error:
        raise UsageError(
            f"{home.path} is not a directory", "use `home` to choose a different path"
        ) from error
    except failed_call() as error:
        raise UsageError(
            f"cannot read {home.config_path}: {error}", "check its permissions"
        ) from error


def update_config(
    home: Home, changes: Mapping[str, object], check: Callable[[str, str], None] | None = None
) -> None:
    """Set keys in `config.toml` atomically, keeping its comments. A value of None removes the key.

    `check` receives the old and the new text, and may raise to reject the change. Raises
    `UsageError` if the result would be invalid, and `NotPermitted` if the file is read-only.
    """
    name = str(home.config_path)
    values = {key: to_toml_value(key, value) for key, value in changes.items() if value is not None}
    with lock_config(home):
        old_text = read_config_text(home)
        old = parse_config(old_text, name)
        new = {key: value for key, value in old.items() if key not in changes} | values
        if new == old:
            return
        new_text = _edit_toml(old_text, {key: values.get(key) for key in changes})
        if parse_config(new_text, name) != new:
            raise UsageError(f"cannot edit {name}: its layout is not supported", "edit it by hand")
        load_settings({}, {}, new_text, name)
        if check is not None:
            check(old_text, new_text)
        _replace_file(home.config_path, new_text)


def _edit_toml(text: str, changes: Mapping[str, object]) -> str:
    document = tomlkit.parse(text)
    for key, value in changes.items():
        table: Any = document
        name = key
        if "." in key and key not in document:
            group, _, name = key.partition(".")
            if group not in document and value is not None:
                document[group] = tomlkit.table()
            table = document.get(group, {})
        if value is not None:
            table[name] = value
        elif name in table:
            del table[name]
    return tomlkit.dumps(document)


def _replace_file(path: Path, text: str) -> None:
    target = resolve_symlinks(path)  # Preserve a symlink, such as one into a dotfiles repo.
    mode = stat.S_IMODE(target.stat().st_mode) if is_present(target) else None
    # rename(2) would replace a read-only file, so check the permissions explicitly.
    if mode is not None and not (mode & 0o222 and has_access(target, os.W_OK)):
        raise NotPermitted(
            f"cannot write {path}: permission denied",
            "make it writable, or change the setting in the tool that manages the file",
        )
    write_private_file(target, text.encode(errors="surrogateescape"))
    if mode is not None and mode != stat.S_IMODE(target.stat().st_mode):
        target.chmod(mode)


def read_settings(home: Home, flags: SettingValues) -> Settings:
    """Load the settings of `home` from `flags`, the environment and `config.toml`."""
    return load_settings(flags, os.environ, read_config_text(home), str(home.config_path))
