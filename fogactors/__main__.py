"""The entry point for `python -m fogactors` and the `fogactors` command."""

from __future__ import annotations

import gc
import sys

from fogactors.runtime.process import fork_from_init

__all__ = ["main"]

_EXIT_CTRL_C = 130


def main() -> None:
    """Run the command line. `fogactors probe` takes a fast path that avoids importing the full CLI."""
    if sys.argv[1:2] == ["probe"]:
        from fogactors.ops import probe

        code = probe.main(sys.argv[2:])
        if code is not None:
            sys.exit(code)
    fork_from_init()
    # The imported modules are never freed, so exclude them from garbage collection. Scanning them during the imports
    # and again at exit would take 20 to 30% of a short command's time.
    gc.disable()
    try:
        from fogactors.cli import main as cli

        cli.preload(sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit(_EXIT_CTRL_C)
    gc.freeze()
    gc.enable()
    cli.main()


if __name__ == "__main__":
    main()
