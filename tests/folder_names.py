"""Store content under a name that ends with a slash, as earlier releases allowed."""

from unittest.mock import patch

from tests.embedded import EmbeddedDaemon


def put_under_any_name(daemon: EmbeddedDaemon, name: str, data: bytes) -> None:
    with patch("gossipcache.node.names.write_plan.check_not_folder_name"):
        daemon.put(name, data)
