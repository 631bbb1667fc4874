"""A dict that reports which keys are read. ADK keeps its state in plain dicts and has no hook for reads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


class WatchedDict(dict[str, Any]):
    """Stands in for `original`. Writes reach both, because other code may still hold the original."""

    def __init__(self, original: dict[str, Any], on_read: Callable[[str], None]) -> None:
        super().__init__(original)
        self._original, self._on_read = original, on_read

    def __getitem__(self, key: str) -> Any:
        self._on_read(key)
        return super().__getitem__(key)

    def __contains__(self, key: object) -> bool:
        self._on_read(str(key))
        return super().__contains__(key)

    def get(self, key: str, default: Any = None, /) -> Any:
        self._on_read(key)
        return super().get(key, default)

    def __setitem__(self, key: str, value: Any) -> None:
        self.update({key: value})

    def update(self, *changes: Any, **named: Any) -> None:
        values = dict(*changes, **named)
        super().update(values)
        self._original.update(values)

    def __reduce__(self) -> tuple[type[dict[str, Any]], tuple[dict[str, Any]]]:
        """A copy or a pickle is a plain dict."""
        return dict, (dict(self),)
