"""Keeps the name under which an earlier release pickled its hooks with a model."""


class _OwnHook:
    def __call__(self, *arguments: object) -> None:
        pass
