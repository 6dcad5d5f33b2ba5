"""Checks for the optional parts of the demonstration."""

import os
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path
from urllib.request import urlopen

HUB_TIMEOUT_S = 5


def find_mosquitto() -> str | None:
    """Return the path of Mosquitto, which Debian and Homebrew install in a directory that may not be in `PATH`."""
    siblings = [str(Path(directory).parent / "sbin") for directory in os.get_exec_path()]
    return shutil.which("mosquitto", path=os.pathsep.join([*os.get_exec_path(), *siblings]))


def model_problem(*models: str) -> str | None:
    """Return why the models cannot be loaded and how to fix it, or `None` if they are available."""
    if not all(find_spec(name) for name in ("torch", "transformers")):
        return (
            "PyTorch or Transformers is not installed. To install them (1 GB, or several with CUDA), run:\n"
            f"  {os.path.normpath(sys.executable)} -m pip install torch transformers"
        )
    hub = os.environ.get("HF_ENDPOINT", "https://huggingface.co")
    for model in models:
        try:
            # The Hugging Face client would retry for much longer.
            urlopen(f"{hub}/{model}/resolve/main/config.json", timeout=HUB_TIMEOUT_S).close()  # noqa: S310
        except OSError as error:
            return f"{model} cannot be downloaded from {hub} ({error}).\n  Check the network, or set HF_ENDPOINT."
    return None
