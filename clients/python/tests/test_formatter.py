"""What a handler's formatter does to the fields of `extra`."""

import logging
import re
from pathlib import PurePosixPath

import pytest

from skald._formatter import formatted_fields


class Redacting(logging.Formatter):
    def format(self, record):
        return re.sub(r"hunter2|(?<=token=)\S+", "***", super().format(record))


def sent_extra(formatter, **extra):
    fields = formatted_fields(logging.makeLogRecord({"msg": "%d", "args": (1,), **extra}), formatter)
    return {name: value for name, value in fields.items() if name not in ("level", "logger", "message")}


@pytest.mark.parametrize("layout", [None, "%(asctime)s %(message)s [%(name)s]"])
@pytest.mark.parametrize(
    ("extra", "expected"),
    [
        ({"url": "db://me:hunter2@host"}, {"url": "db://me:***@host"}),
        ({"token": 1234}, {"token": "***"}),
        ({"config": {"token": ["a"], "hunter2": 1}}, {"config": {"token": ["***"], "***": "1"}}),
        ({"path": PurePosixPath("/hunter2")}, {"path": "/***"}),
        ({"exception": "hunter2"}, {"exception": "***"}),
    ],
)
def test_redacts_extra_like_a_message(layout, extra, expected):
    assert sent_extra(Redacting(layout), **extra) == expected


def test_keeps_the_types_of_other_values():
    extra = {"step": 120, "loss": 0.43, "done": False, "note": "100%s", "shape": [2, None], "empty": ""}
    assert sent_extra(Redacting("%(asctime)s %(message)s"), **extra) == extra


def test_honors_changes_to_the_record():
    class Changing(logging.Formatter):
        def format(self, record):
            record.password = "***"
            record.color = "red"
            del record.key
            return super().format(record)

    assert sent_extra(Changing(), password="a", key="b") == {"password": "***"}
