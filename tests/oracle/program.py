"""Programs and their text form: one step per line, in Python's syntax.

    mount(host='a')                                       an event
    a0.open(fd=1, path='/f', flags='RDWR|CREAT', user=2)  a call by process 0 of host a
    race([a0.unlink(path='/f')], [b0.stat(path='/f')])    an event with lanes of calls

Any subset of a program's steps is a program: a step whose host, descriptor or mapping is missing is skipped.
"""

import ast
from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Step:
    name: str
    # The calling process, as its host's letter and a number. Events have none.
    process: str | None = None
    arguments: dict = field(default_factory=dict)
    lanes: tuple = ()

    @property
    def host(self):
        return self.process[0]

    def get(self, argument, default=None):
        return self.arguments.get(argument, default)

    def with_arguments(self, **changes):
        return replace(self, arguments=self.arguments | changes)

    def __str__(self):
        lanes = [f"[{', '.join(map(str, lane))}]" for lane in self.lanes]
        arguments = [f"{name}={value!a}" for name, value in self.arguments.items()]
        caller = f"{self.process}." if self.process else ""
        return f"{caller}{self.name}({', '.join(lanes + arguments)})"


def call(process, name, /, **arguments):
    """A call. Arguments that are None are left out."""
    return Step(name, process, {key: value for key, value in arguments.items() if value is not None})


def event(name, /, *lanes, **arguments):
    return Step(name, None, arguments, tuple(map(tuple, lanes)))


def to_text(steps):
    return "".join(f"{step}\n" for step in steps)


def from_text(text):
    return [_parse(statement.value) for statement in ast.parse(text).body]


def _parse(node):
    arguments = {keyword.arg: ast.literal_eval(keyword.value) for keyword in node.keywords}
    if isinstance(node.func, ast.Attribute):
        return Step(node.func.attr, node.func.value.id, arguments)
    return event(node.func.id, *(map(_parse, lane.elts) for lane in node.args), **arguments)
