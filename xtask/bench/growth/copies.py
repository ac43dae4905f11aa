"""Builds a full-size table from copies of one real slice, without storing the copies.

The newest slice is the real one. Each copy has its own time, pods and ID filter in the Delta log and the day indexes, which this
module writes in the format of docs/internals/day-index.md. A copy's filter is the real one with its partitions rotated: it is as full,
but has other false positives. A query that opens a copy reads the real block, so a false positive costs what it would cost.
"""
import collections, json, mmap, pathlib, random, re, struct, time, zlib

import zstandard

import rig
from . import lines
from .lines import DAY, S, SLICE

# Blocks that compaction removes per day at 10 MB/s. Checkpoints keep their tombstones for seven days.
TOMBSTONES_PER_DAY = 30_000
SLICES_PER_DAY = DAY // SLICE
POD_SUFFIX = re.compile("[0-9a-f]{9}-[0-9a-f]{5}")


def varint(n):
    return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)


def read_varint(data, at):
    value = shift = 0
    while data[at] > 127:
        value, shift, at = value | (data[at] & 127) << shift, shift + 7, at + 1
    return value | data[at] << shift, at + 1


def split_prefixed(data):
    items, at = [], 0
    while at < len(data):
        length, at = read_varint(data, at)
        items.append(data[at:at + length])
        at += length
    return items


def join_prefixed(items):
    return b"".join(varint(len(item)) + item for item in items)


def compress(data, frames=1):
    """Compresses `data` as independent frames. With one for each slice, the repetition of copies saves nothing."""
    compressor, size = zstandard.ZstdCompressor(level=3, write_content_size=False), max(1, -(-len(data) // frames))
    packed = b"".join(compressor.compress(data[at:at + size]) for at in range(0, max(1, len(data)), size))
    return struct.pack("<II", len(data), len(packed)) + packed


def decompress_parts(section):
    while section:
        length, stored = struct.unpack_from("<II", section)
        yield zstandard.decompress(section[8:8 + stored], length)
        section = section[8 + stored:]


def header_length(index_path):
    return int(pathlib.Path(index_path).stem.rpartition("-")[2])


def format_date(at):
    return time.strftime("%F", time.gmtime(at // S))


class MovedBlock:
    """A real block whose totals claim another time range, so that a querier accepts it as the copy."""

    def __init__(self, file, summary):
        self.file, self.offset = file, summary["tail_offset"]
        real = file[self.offset:self.offset + 60]
        moved = real[:32] + struct.pack("<qq", summary["min_ts"], summary["max_ts"]) + real[48:56]
        # The next four bytes belong to the digest. They cancel the change in the CRC.
        self.patch = moved + struct.pack("<I", struct.unpack("<I", real[56:])[0] ^ zlib.crc32(real[:56]) ^ zlib.crc32(moved))

    def __len__(self):
        return len(self.file)

    def __getitem__(self, span):
        return self.patch + self.file[span][len(self.patch):] if span.start == self.offset else self.file[span]


class RealIndex:
    """The day index that the compactor wrote for the real slice."""

    def __init__(self, path, start):
        data, length = path.read_bytes(), header_length(path)
        self.header, self.body = json.loads(data[:length]), data[length:]
        self.blocks = self.header["blocks"]

        self.stream_keys, records = map(split_prefixed, self.parts(self.header["streams"]))
        self.chunks = [list(self.split_chunks(record)) for record in records]
        self.pod_by_suffix = {lines.pod_ids(pod, start)[0]: pod for pod in range(lines.PODS)}
        self.pods = [self.pod_by_suffix[POD_SUFFIX.search(key[8:].decode("latin-1"))[0]] for key in self.stream_keys]
        self.start = start

        # For each block, the offset of its first partition and the length of a row.
        self.columns, offset = {}, self.header["ids_offset"]
        for rows in sorted({block["ids"]["partitions"] for block in self.blocks}):
            widths = {n: block["ids"]["width"] for n, block in enumerate(self.blocks) if block["ids"]["partitions"] == rows}
            row_bytes, column = sum(widths.values()) + 4, offset
            for n, width in widths.items():
                self.columns[n], column = (column, row_bytes), column + width
            offset += rows * row_bytes

    def parts(self, section):
        return decompress_parts(self.body[section["offset"]:section["offset"] + section["length"]])

    @staticmethod
    def split_chunks(record):
        at = 0
        while at < len(record):
            key, start = read_varint(record, at)
            at = start
            for _ in range(6):
                _, at = read_varint(record, at)
            yield key, record[start:at]

    def partition(self, block, row):
        (first, row_bytes), shape = self.columns[block], self.blocks[block]["ids"]
        start = first + row % shape["partitions"] * row_bytes
        return self.body[start:start + shape["width"]]

    def streams(self, day):
        """Returns the streams section for the copies of a day."""
        positions, keys, records = {}, [], []
        for at in range(day, day + DAY, SLICE):
            encoded = []
            for key, pod in zip(self.stream_keys, self.pods):
                ids = lines.pod_ids(pod, at)
                if ids not in positions:
                    positions[ids] = varint(len(keys))
                    for real, copy in zip(lines.pod_ids(pod, self.start), ids):
                        key = key.replace(real.encode(), copy.encode())
                    keys.append(bytes.fromhex(ids[1][:16]) + key[8:])
                encoded.append(positions[ids])
            records += [b"".join([encoded[key] + totals for key, totals in chunks]) for chunks in self.chunks]
        return compress(join_prefixed(keys), SLICES_PER_DAY) + compress(join_prefixed(records), SLICES_PER_DAY)

    def counts(self):
        keys, records = self.parts(self.header["counts"])
        return compress(keys) + compress(records * SLICES_PER_DAY, SLICES_PER_DAY)

    def terms(self, section, has_real_slice):
        """Every copy has the terms of its real block, except for the rare word."""
        dictionary, bitmaps = self.parts(section)
        count, postings = len(self.blocks), []
        every_slice = sum(1 << count * n for n in range(SLICES_PER_DAY))
        for term, bitmap in zip(dictionary.split(), bitmaps, strict=True):
            slices = has_real_slice << count * (SLICES_PER_DAY - 1) if term == lines.RARE_WORD.encode() else every_slice
            postings.append((bitmap * slices).to_bytes(count * SLICES_PER_DAY // 8, "little"))
        return compress(dictionary) + compress(b"".join(postings), SLICES_PER_DAY)


class CopiedIndex:
    """The day index of a day of copies. The rows of its ID filters are computed when they are read."""

    def __init__(self, real, day, paths, sections):
        located, body = [], b""
        for section in sections:
            located.append(section and {"offset": len(body), "length": len(section), "crc": zlib.crc32(section)})
            body += section or b""
        blocks = [real.blocks[n % len(real.blocks)] | {"path": path} for n, path in enumerate(paths)]
        header = {"blocks": blocks, "streams": located[0], "counts": located[1], "terms": located[2:], "ids_offset": len(body)}
        unsealed = json.dumps(header | {"skaldChecksum": ""}, separators=",:").encode()
        sealed = unsealed[:-2] + b'%08x"}' % zlib.crc32(bytes(8) + unsealed)
        self.name = f"{format_date(day)}-{int(time.time())}-{0:016x}-{len(sealed)}.index2"
        self.real, self.front = real, sealed + body

        columns = collections.defaultdict(list)
        for n, block in enumerate(blocks):
            rotation = (real.start - day) // SLICE - n // len(real.blocks)
            columns[block["ids"]["partitions"]].append((n % len(real.blocks), rotation, block["ids"]["width"]))
        self.matrices = [(rows, sum(width for *_, width in columns[rows]) + 4, columns[rows]) for rows in sorted(columns)]

    def __len__(self):
        return len(self.front) + sum(rows * row_bytes for rows, row_bytes, _ in self.matrices)

    def __getitem__(self, span):
        data, offset = self.front[span], len(self.front)
        for rows, row_bytes, columns in self.matrices:
            for row in range(max(0, (span.start - offset) // row_bytes), min(rows, (span.stop - offset) // row_bytes)):
                partitions = b"".join([self.real.partition(block, row + rotation) for block, rotation, _ in columns])
                data += partitions + struct.pack("<I", zlib.crc32(partitions))
            offset += rows * row_bytes
        return data


class RealSlice:
    """Fifteen minutes at 10 MB/s in the directory `root`, which end at midnight."""

    def __init__(self, root):
        self.header, blocks = rig.read_log(path.read_text() for path in sorted(root.glob("t/_delta_log/*[0-9].json")))
        self.blocks = sorted(blocks, key=lambda block: block[0]["path"])
        self.summaries = [tag["summary"] for _, tag in self.blocks]
        self.start = self.summaries[0]["min_ts"] // SLICE * SLICE
        self.end = self.start + SLICE
        [index] = root.glob("_skald/days/t/*")
        self.index = RealIndex(index, self.start)
        self.files = []
        for add, _ in self.blocks:
            with open(root / "t" / add["path"], "rb") as file:
                self.files.append(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))

    def copy(self, store, at):
        """Stores the copies of the slice that starts at `at`, and yields their `add` actions."""
        shift, run = at - self.start, random.getrandbits(63)
        rename = lambda match: lines.pod_ids(self.index.pod_by_suffix[match[0]], at)[0]
        for n, ((add, tag), file) in enumerate(zip(self.blocks, self.files)):
            summary = tag["summary"] | {key: tag["summary"][key] + shift for key in ("min_ts", "max_ts")}
            origin = tag["origin"] | {"run": run, "received_min": at // S, "received_max": (at + SLICE) // S}
            path = f"date={format_date(at)}/{at // S}-compactor-c2-{run:016x}-{n:04}.parquet"
            store.put(f"t/{path}", MovedBlock(file, summary))
            text = POD_SUFFIX.sub(rename, json.dumps({"summary": summary, "origin": origin}, separators=",:"))
            yield add | {"path": path, "partitionValues": {"date": format_date(at)}, "tags": {"skald.block": text}}

    def install(self, store, days):
        """Writes a table of `days` days, with one commit for each. Beyond a month, all days have the same streams."""
        index, now, streams = self.index, time.time_ns() // 10**6, None
        counts = index.counts()
        terms = [[section and index.terms(section, is_last) for section in index.header["terms"]] for is_last in (False, True)]
        for version, day in enumerate(range(self.end - days * DAY, self.end, DAY)):
            age = days - 1 - version
            adds = [add for at in range(day, day + DAY, SLICE) for add in self.copy(store, at)]
            streams = index.streams(day) if age < 30 or not streams else streams
            copied = CopiedIndex(index, day, [add["path"] for add in adds], [streams, counts, *terms[age == 0]])
            store.put(f"_skald/days/t/{copied.name}", copied)

            actions = [{"commitInfo": {"engineInfo": "skald/growth"}}, *self.header * (version == 0), *({"add": add} for add in adds)]
            for n in range(TOMBSTONES_PER_DAY if age < 7 else 0):
                path = f"date={format_date(day)}/{day // S + n}-ingester-0-{n * 50}-{n * 50 + 49}-0-{random.getrandbits(64):016x}.parquet"
                actions.append({"remove": {"path": path, "deletionTimestamp": now - age * 86_400_000 - n, "dataChange": False}})
            store.put(f"t/_delta_log/{version:020}.json", "\n".join(json.dumps(action, separators=",:") for action in actions).encode())
