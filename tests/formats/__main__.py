"""Write the golden files of a version: `python -m tests.formats 0.3`. See `golden.py`."""

import re
import sys
from argparse import ArgumentParser
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from tests.formats.golden import FOLDER, write_lines
from tests.formats.records import record_shapes
from tests.formats.structs import describe_structs


def main() -> None:
    parser = ArgumentParser(prog="python -m tests.formats", description="Write the golden files of a version.")
    parser.add_argument("version", help="the next release, such as 0.4")
    version: str = parser.parse_args().version
    if not re.fullmatch(r"\d+(\.\d+)+", version):
        parser.error(f"{version!r} is not a version number, such as 0.4")
    if (folder := FOLDER / version).exists():
        sys.exit(f"tests/formats/{version} exists; delete it if {version} is unreleased, or specify the next version")

    with TemporaryDirectory() as name:
        records, structs = record_shapes(data := Path(name), sync=True), describe_structs()
        folder.mkdir()
        write_lines(folder / "records.txt", records)
        write_lines(folder / "structs.txt", structs)
        with ZipFile(folder / "data.zip", "w") as archive:
            for path in sorted(filter(Path.is_file, data.rglob("*"))):
                archive.writestr(ZipInfo(path.relative_to(data).as_posix()), path.read_bytes(), ZIP_DEFLATED, 9)


if __name__ == "__main__":
    main()
