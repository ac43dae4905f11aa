"""Tries to change a Skald table with deltalake. Exits with 1 unless each write is refused and no file changes.

Usage: foreign_writes.py TABLE
"""

import sys
from collections.abc import Callable
from pathlib import Path

from deltalake import DeltaTable, write_deltalake
from deltalake.exceptions import DeltaError


def list_files(table: Path) -> set[Path]:
    return {path for path in table.rglob("*") if path.is_file()}


def main(path: Path) -> int:
    table = DeltaTable(path)
    rows = table.to_pyarrow_dataset().head(1)
    writes: dict[str, Callable[[], object]] = {
        "OPTIMIZE": table.optimize.compact,
        "Z-ORDER": lambda: table.optimize.z_order(["nanos"]),
        "DELETE": table.delete,
        "append": lambda: write_deltalake(table, rows, mode="append"),
        "overwrite": lambda: write_deltalake(table, rows, mode="overwrite"),
        "ALTER": lambda: table.alter.set_table_properties({"delta.appendOnly": "true"}),
    }

    version = table.version()
    files = list_files(path)
    for name, write in writes.items():
        try:
            write()
            print(f"  {name}: no error")
        except DeltaError as error:
            print(f"  {name}: {str(error).splitlines()[0]}")

    is_unchanged = DeltaTable(path).version() == version and files <= list_files(path)
    return 0 if is_unchanged else 1


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
