"""Run a command that runs pytest, and report what its tests cover: ``python -m tests.overlap COMMAND ...``.

Coverage counts the lines of function bodies, and both directions of each conditional jump in their bytecode.
"""

import csv
import dis
import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from types import CodeType

import msgspec
import numpy as np

from tests.overlap.plugin import FOLDER, Record
from tests.overlap.probe import sitecustomize as probe
from tests.support.cache import ROOT

TABLE = FOLDER / "tests.csv"
type Places = dict[int, str]
"""The file and line of each slot."""


def measure(command: list[str]) -> int:
    """Run the command while every process of this environment loads the probe, and return its exit code."""
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)
    link = Path(sysconfig.get_path("purelib"), "overlap.pth")
    link.write_text(str(Path(probe.__file__).parent))
    try:
        return subprocess.call(command, env=os.environ | {"PYTEST_PLUGINS": "tests.overlap.plugin"})
    finally:
        link.unlink()
        for path in FOLDER.glob("*.marks"):
            path.unlink()


def functions(code: CodeType) -> Iterator[CodeType]:
    """Yield the functions that are defined in this code, except those that Python generates for annotations."""
    if probe.is_measured(code) and "__annotate__" not in code.co_qualname and "<generic" not in code.co_name:
        yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from functions(constant)


def branch_points(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the conditional jumps, except the one with which each `with` block could suppress an exception."""
    is_leaving_with = False
    for instruction in dis.get_instructions(code):
        if instruction.opname == "WITH_EXCEPT_START":
            is_leaving_with = True
        elif instruction.opname.startswith(("POP_JUMP_IF", "FOR_ITER")):
            if not is_leaving_with:
                yield instruction
            is_leaving_with = False


def lines_and_branches() -> tuple[Places, Places]:
    lines: Places = {}
    branches: Places = {}
    for path in ROOT.glob("fogactors/**/*.py"):
        name = path.relative_to(ROOT)
        for code in functions(compile(path.read_bytes(), path, "exec")):
            for _, _, line in code.co_lines():
                if line and line > code.co_firstlineno:
                    lines[probe.line_slot(code, line)] = f"{name}:{line}"
            for jump in branch_points(code):
                for side in ("left", "right"):
                    branches[probe.slot(code, f"{side} {jump.offset}")] = f"{name}:{jump.line_number}"
    return lines, branches


def report() -> None:
    """Write a row for each test, from the cheapest to the most expensive, and print the total coverage."""
    decoder = msgspec.json.Decoder(Record)
    records = [record for path in FOLDER.glob("*.jsonl") for record in decoder.decode_lines(path.read_bytes())]
    lines, branches = lines_and_branches()
    covered = np.zeros(probe.SLOTS, np.bool_)
    with TABLE.open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(("test", "seconds", "new lines", "new branches", "places"))
        for record in sorted(records, key=lambda record: (not record.is_fast, record.seconds)):
            new = record.slots[~covered[record.slots]].tolist()
            covered[new] = True
            new_lines = [lines[slot] for slot in new if slot in lines]
            new_branches = [branches[slot] for slot in new if slot in branches]
            places = " ".join(sorted({*new_lines, *new_branches}))
            table.writerow((record.test, f"{record.seconds:.2f}", len(new_lines), len(new_branches), places))

    for kind, slots in (("lines", lines), ("branches", branches)):
        sys.stdout.write(f"{covered[list(slots)].mean():.1%} of {len(slots):,} {kind} are covered\n")
    sys.stdout.write(f"{TABLE.relative_to(ROOT)} lists what each test covers that no cheaper test does\n")


if __name__ == "__main__":
    code = measure(sys.argv[1:])
    report()
    sys.exit(code)
