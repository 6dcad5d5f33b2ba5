"""The program around the blocking classes: its broker, its name, and how it ends."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NoReturn
from urllib.parse import quote

from fogactors.errors import FogError, exit_code
from fogactors.text import printable
from fogactors.wire.url import with_quoted_login

EXIT_CTRL_C = 130
LOCAL: Final = "amqp://localhost:5672"


def broker_url(url: str | None = None, environment: Mapping[str, str] | None = None) -> str:
    """Return `url`, or by default `RABBITMQ_URL`, or a broker on this machine.

    `RABBITMQ_USER` and `RABBITMQ_PASSWORD` complete a URL without a user, `RABBITMQ_VHOST` one without a path (`/%2F`
    is the virtual host `/`).
    """
    env = os.environ if environment is None else environment
    given = with_quoted_login(url or env.get("RABBITMQ_URL") or LOCAL)
    scheme, separator, rest = given.partition("://")
    if not separator or scheme not in ("amqp", "amqps"):
        return given  # memory://, or a text that the connection will refuse
    rest, mark, query = rest.partition("?")
    netloc, _, path = rest.partition("/")
    user = env.get("RABBITMQ_USER")
    if user and "@" not in netloc:
        netloc = f"{quote(user, safe='')}:{quote(env.get('RABBITMQ_PASSWORD', ''), safe='')}@{netloc}"
    if not path:
        path = quote(env.get("RABBITMQ_VHOST", ""), safe="")
    return f"{scheme}://{netloc}/{path}{mark}{query}"


def program_name() -> str:
    """Return the name of the running script."""
    return Path(sys.argv[0] if sys.argv else "").stem or "python"


def run(main: Callable[[], object]) -> NoReturn:
    """Call `main` and end the program. A `FogError` is printed in one line; other errors keep their traceback.

    The exit code is that of the command `fogactors`: 0 done, or stopped by a signal; 2 refused, or configured wrongly;
    3 no broker; 1 another error; 130 interrupted by Ctrl-C outside of a blocking call.
    """
    try:
        main()
    except FogError as error:
        print(f"{program_name()}: {printable(str(error))}", file=sys.stderr)  # noqa: T201
        sys.exit(exit_code(error))
    except KeyboardInterrupt:
        sys.exit(EXIT_CTRL_C)
    sys.exit(0)
