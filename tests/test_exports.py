"""The names that the `fogactors` package exports."""

import copy
import pickle
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import fogactors
from fogactors.store.scripts import read_files


def test_dir_lists_the_lazy_exports():
    assert set(fogactors.__all__) <= set(dir(fogactors))


@pytest.mark.asyncio
@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))])  # noqa: S301
async def test_error_with_custom_arguments_can_be_copied(duplicate):
    shop = fogactors.Service("shop")

    @shop.task(name="fail")
    async def fail() -> None:
        raise ValueError("no stock")

    async with shop.testing():
        with pytest.raises(fogactors.TaskFailed) as caught:
            await (await fail.submit()).result(timeout=10)
    copied = duplicate(caught.value)
    assert (type(copied), str(copied), vars(copied)) == (fogactors.TaskFailed, str(caught.value), vars(caught.value))


@pytest.mark.system
def test_scripts_are_read_from_a_zip_file(tmp_path):
    package, archive = Path(fogactors.__file__).parent, tmp_path / "package.zip"
    with zipfile.ZipFile(archive, "w") as zipped:
        for path in (*package.rglob("*.py"), *package.rglob("*.lua")):
            zipped.write(path, path.relative_to(package.parent))
    program = (
        f"import sys; sys.path.insert(0, {str(archive)!r}); from fogactors.store import scripts; "
        "assert '.zip' in scripts.__file__; print(len(scripts.read_files()))"
    )
    assert int(subprocess.check_output([sys.executable, "-c", program], timeout=60)) == len(read_files())
