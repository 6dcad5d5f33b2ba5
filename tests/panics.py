"""A test exception that does not inherit from `Exception`."""


class PanicException(BaseException):
    """A stand-in for the exception that PyO3 raises when a Rust extension, such as polars or pydantic-core, panics."""
