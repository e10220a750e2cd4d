"""What a command has printed."""

import json
from dataclasses import dataclass
from typing import Any

# The JSON of `holdfast admin status`, and of one of its findings.
Status = dict[str, Any]
Problem = dict[str, Any]


@dataclass
class Answer:
    code: int
    output: str
    errors: str

    def __bool__(self) -> bool:
        return self.code == 0

    def __str__(self) -> str:
        return (self.errors + self.output).strip()

    @property
    def json(self) -> Any:
        return json.loads(self.output)


def describe(status: Status) -> str:
    lines = (f"{one['code']} ({one['severity']}): {one['summary']}. {one['action']}" for one in status["findings"])
    return "\n".join([f"status: {status['state']}", *lines])
