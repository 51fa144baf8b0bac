"""Look at the outcomes of `import_files` and `export_files`."""

from collections.abc import Callable
from typing import Any

import pytest

from gossipcache.errors import GossipcacheError, PartialFailure


def list_error_types(
    batch: Callable[..., object], *arguments: Any, **options: Any
) -> list[type[GossipcacheError] | None]:
    """Run a batch that must fail, and return the type of each file's error, or None."""
    with pytest.raises(PartialFailure) as caught:
        batch(*arguments, **options)
    outcomes = caught.value.outcomes
    return [type(item) if isinstance(item, GossipcacheError) else None for item in outcomes]


def raise_first_error(batch: Callable[..., object], *arguments: Any, **options: Any) -> None:
    """Run a batch, and raise the error of the first file that fails."""
    try:
        batch(*arguments, **options)
    except PartialFailure as error:
        raise next(iter(error.failures.values())) from None
