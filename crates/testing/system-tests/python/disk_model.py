"""A model of a disk that promises no more than POSIX does, fed with the system calls that strace recorded.

Each file and directory has a durable state, and changes that are not synced yet. A power failure keeps any subset of
those changes, so it loses, tears and reorders them. Only a write within one sector, and a rename within one directory,
are atomic. The approach follows Pillai et al., "All File Systems Are Not Created Equal" (OSDI 2014).
"""

import ast
import enum
import os
import re
from dataclasses import dataclass
from pathlib import Path

SECTOR_BYTES = 512
# Reserves space, and holds no data.
BALLAST = ".skald-reserve"
# With `?`, a call may be unknown on this architecture.
CALLS = "openat,?open,write,writev,pwrite64,lseek,ftruncate,fsync,fdatasync,?mkdir,mkdirat,?rename,?renameat,renameat2," \
    "?link,linkat,?unlink,unlinkat,?rmdir"
LINE = re.compile(r"(\d+) +(\w+)\((.*)\) += (\d+)")
STRING = re.compile(r'"(?:[^"\\]|\\.)*"')
DESCRIPTOR = re.compile(r"(\d+)<(.*?)>")


def strace(trace):
    """Returns a command prefix that appends the successful calls of a program to the file `trace`."""
    return ["strace", "-fyzqq", "-s", "99999999", "-e", f"trace={CALLS}", "-e", "signal=none", "-A", "-o", trace]


class Change(enum.Enum):
    DATA = enum.auto()
    LENGTH = enum.auto()
    NAME = enum.auto()
    REMOVAL = enum.auto()


class File:
    def __init__(self):
        self.durable = b""
        self.length = 0
        self.changes = []

    def resize(self, length):
        self.length = length
        self.changes.append((Change.LENGTH, length, b""))

    def write(self, offset, data):
        if offset + len(data) > self.length:
            self.resize(offset + len(data))
        while data:
            count = SECTOR_BYTES - offset % SECTOR_BYTES
            self.changes.append((Change.DATA, offset, data[:count]))
            offset += count
            data = data[count:]

    def state(self, survives):
        content = self.durable
        for change, offset, data in self.changes:
            if survives(change):
                rest = content[offset + len(data):] if change == Change.DATA else b""
                content = content[:offset].ljust(offset, b"\0") + data + rest
        return content


class Directory:
    def __init__(self):
        self.durable = {}
        self.current = {}
        self.changes = []

    def update(self, entries):
        """Changes some names atomically. `None` removes one."""
        self.current.update(entries)
        self.changes.append(entries)

    def state(self, survives):
        state = dict(self.durable)
        for entries in self.changes:
            if survives(Change.NAME if any(entries.values()) else Change.REMOVAL):
                state.update(entries)
        return {name: node for name, node in state.items() if node}


@dataclass
class Descriptor:
    node: object
    appends: bool
    offset: int = 0


class Disk:
    """The directory `root`, which starts empty.

    The syncs whose description matches `ignored_syncs` do nothing. A description is the thread's previous change and
    the sync, with relative paths: `rename wal/1.wal; fsync wal`.
    """

    def __init__(self, root, ignored_syncs=None):
        self.root = root
        self.top = Directory()
        self.ignored_syncs = ignored_syncs
        self.descriptors = {}
        self.previous_change = {}

    def after_power_loss(self, survives):
        """Returns the content of each path, `None` for a directory. `survives(change)` decides each unsynced change."""
        return tuple(_walk(self.top, Path(), survives))

    def apply(self, line):
        """Applies a line of the trace. Returns whether it concerns the disk."""
        parsed = LINE.match(line)
        if not parsed or str(self.root) not in line or BALLAST in line:
            return False
        thread, call, arguments, result = parsed.groups()
        strings = [ast.literal_eval("b" + string) for string in STRING.findall(arguments)]
        descriptor = DESCRIPTOR.match(arguments)
        paths = [descriptor[2]] if descriptor else [string.decode() for string in strings]
        if not Path(paths[-1]).is_relative_to(self.root):
            return False

        paths = [Path(os.path.normpath(path)).relative_to(self.root) for path in paths]
        call = re.sub("at2?$", "", call)
        description = f"{call} {paths[-1]}"
        if call == "open":
            self._open(paths[0], arguments, result)
            return "O_CREAT" in arguments
        if call in ("fsync", "fdatasync"):
            self._sync(self.descriptors[descriptor[1]].node, f"{self.previous_change.get(thread)}; {description}")
        elif descriptor:
            _change_file(self.descriptors[descriptor[1]], call, arguments, b"".join(strings), int(result))
        else:
            self._change_names(call, paths)
        self.previous_change[thread] = description
        return call != "lseek"

    def _find(self, path):
        node = self.top
        for name in path.parts:
            node = node and node.current.get(name)
        return node

    def _open(self, path, flags, number):
        node = self._find(path)
        if node is None and "O_CREAT" in flags:
            node = File()
            self._find(path.parent).update({path.name: node})
        elif "O_TRUNC" in flags:
            node.resize(0)
        self.descriptors[number] = Descriptor(node, appends="O_APPEND" in flags)

    def _sync(self, node, description):
        if self.ignored_syncs and re.search(self.ignored_syncs, description):
            return
        node.durable = node.state(lambda _: True)
        node.changes = []

    def _change_names(self, call, paths):
        source = paths[0]
        target = paths[-1]
        parent = self._find(target.parent)
        if call == "mkdir":
            parent.update({target.name: Directory()})
        elif call in ("unlink", "rmdir"):
            parent.update({target.name: None})
        elif call == "link":
            parent.update({target.name: self._find(source)})
        else:
            assert call == "rename" and source.parent == target.parent, f"the model lacks {call} {paths}"
            parent.update({source.name: None, target.name: self._find(source)})


def _change_file(descriptor, call, arguments, data, result):
    file = descriptor.node
    last_argument = arguments.rpartition(" ")[2]
    if call == "lseek":
        descriptor.offset = result
    elif call == "ftruncate":
        file.resize(int(last_argument))
    elif call == "pwrite64":
        file.write(int(last_argument), data[:result])
    else:
        assert call in ("write", "writev"), f"the model lacks {call}"
        file.write(file.length if descriptor.appends else descriptor.offset, data[:result])
        descriptor.offset += result


def _walk(directory, path, survives):
    for name, node in sorted(directory.state(survives).items()):
        if isinstance(node, Directory):
            yield path / name, None
            yield from _walk(node, path / name, survives)
        else:
            yield path / name, node.state(survives)
