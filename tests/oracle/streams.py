"""Checks directory streams by POSIX's rule, since each file system lists in its own order.

An entry that exists from the start of a pass to its end is listed exactly once. One that never existed during the pass
is not listed. Any other entry may be.
"""

from collections import Counter

from results import Errno, Finding


class _Pass:
    def __init__(self, entries):
        self.always, self.ever = set(entries), set(entries)
        self.listed = Counter()


class Streams:
    def __init__(self, reference):
        self._reference = reference
        self._passes = {}

    def _entries(self, process, fd):
        entries = self._reference.query(process, "describe_stream", fd=fd)
        return set() if isinstance(entries, Errno) else entries

    def after(self, step, result):
        """Follows a call that ext4 has made."""
        stream = (step.process, step.get("fd"))
        if step.name == "close":
            self._passes.pop(stream, None)
        elif step.name == "exit":
            self._passes = {stream: one for stream, one in self._passes.items() if stream[0] != step.process}
        elif step.name in ("opendir", "rewinddir") and not isinstance(result, Errno):
            self._passes[stream] = _Pass(self._entries(*stream))
        for stream, one in self._passes.items():
            entries = self._entries(*stream)
            one.always &= entries
            one.ever |= entries

    def lose_track(self):
        """Entries may have come and gone unseen, so the passes in progress cannot be judged."""
        self._passes.clear()

    def end_host(self, host):
        self._passes = {stream: one for stream, one in self._passes.items() if stream[0][0] != host}

    def check(self, step, names):
        one = self._passes.get((step.process, step.get("fd")))
        if one is None:
            return
        one.listed.update(names)
        for name in names:
            if not any(name == known for known, _ in one.ever):
                raise Finding("readdir: lists a name that did not exist", ascii(name))
        for name, _ in sorted(one.always):
            if one.listed[name] > 1:
                raise Finding("readdir: lists a name twice", ascii(name))
            if not names and not one.listed[name]:
                raise Finding("readdir: omits a name", ascii(name))
