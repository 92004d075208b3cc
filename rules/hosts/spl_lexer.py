"""Tokenizer for SPL (Streams Processing Language), and a cursor over the tokens."""

import re
from dataclasses import dataclass
from typing import Final, NoReturn

from pipeline.errors import BadInput

_TOKEN: Final = re.compile(
    r"""(?P<space>\s+|//[^\n]*|/\*.*?\*/)
      | (?P<name>[A-Za-z_]\w*)
      | (?P<number>\d[\w.]*)
      | (?P<text>"(?:[^"\\\n]|\\.)*"[ur]?)
      | (?P<open>"|/\*)
      | (?P<sign>::|.)""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_ESCAPE: Final = re.compile(r"\\(u[0-9A-Fa-f]{4}|.)", re.DOTALL)
_ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f", "a": "\a", "v": "\v", "0": "\0"}
_OPEN = "([{"
_CLOSE = ")]}"
#: Limits the time that one request can take; parsing a mebibyte takes seconds.
_MAX_SOURCE_LENGTH: Final = 1024 * 1024


@dataclass(frozen=True, slots=True)
class SplToken:
    """A token with its position. `kind` is name, number, text (a string without its quotes), sign or end."""

    kind: str
    value: str
    line: int
    column: int

    def __str__(self) -> str:
        return "the end" if self.kind == "end" else f"{self.value!r}"


class Cursor:
    """A position in the tokens of an SPL text. Errors raise `BadInput` with the source, line and column."""

    def __init__(self, text: str, source: str) -> None:
        if len(text) > _MAX_SOURCE_LENGTH:
            raise BadInput(f"{source}: longer than {_MAX_SOURCE_LENGTH} characters")
        self.source = source
        self._tokens = self._scan(text)
        self._position = 0

    @property
    def next(self) -> SplToken:
        """The next token."""
        return self._tokens[self._position]

    def peek(self, steps: int = 1) -> SplToken:
        """Return the token `steps` positions after the next one, without consuming anything."""
        return self._tokens[min(self._position + steps, len(self._tokens) - 1)]

    def take(self) -> SplToken:
        """Consume and return the next token."""
        token = self._tokens[self._position]
        self._position = min(self._position + 1, len(self._tokens) - 1)
        return token

    def at(self, *values: str) -> bool:
        """Return whether the next token is one of these keywords or punctuation marks."""
        return self.next.kind in ("name", "sign") and self.next.value in values

    def accept(self, value: str) -> bool:
        """Consume the next token if it is this keyword or punctuation mark, and return whether it was."""
        return self.at(value) and bool(self.take())

    def expect(self, value: str) -> SplToken:
        """Consume the next token, which must be this keyword or punctuation mark."""
        return self.take() if self.at(value) else self.fail(f"expected {value!r}, not {self.next}")

    def expect_kind(self, kind: str, description: str) -> SplToken:
        """Consume the next token, which must be of this kind. `description` is used in the error."""
        return self.take() if self.next.kind == kind else self.fail(f"expected {description}, not {self.next}")

    def skip_balanced(self, opening: str, closing: str) -> None:
        """Skip from the opening bracket, which must come next, past its matching closing bracket."""
        start = self.expect(opening)
        depth = 1
        while depth:
            if self.next.kind == "end":
                self.fail(f"{opening!r} is not closed", start)
            token = self.take()
            if token.kind == "sign":
                depth += (token.value == opening) - (token.value == closing)

    def skip(self) -> None:
        """Skip one token, or a whole bracketed group if the next token opens one."""
        if self.next.kind == "sign" and self.next.value in _OPEN:
            self.skip_balanced(self.next.value, _CLOSE[_OPEN.index(self.next.value)])
        else:
            self.take()

    def fail(self, message: str, token: SplToken | None = None) -> NoReturn:
        """Raise `BadInput` at `token`, which defaults to the next token."""
        token = token or self.next
        raise BadInput(f"{self.source}: line {token.line}, column {token.column}: {message}")

    def _scan(self, text: str) -> list[SplToken]:
        tokens: list[SplToken] = []
        line = 1
        line_start = 0
        for match in _TOKEN.finditer(text):
            kind = str(match.lastgroup)
            value = match[0]
            token = SplToken(kind, value, line, match.start() - line_start + 1)
            if kind == "open":
                self.fail("a string is not closed" if value == '"' else "a comment is not closed", token)
            if kind == "text":
                token = SplToken(kind, self._unescape(token), line, token.column)
            if kind != "space":
                tokens.append(token)
            if breaks := value.count("\n"):
                line = line + breaks
                line_start = match.start() + value.rindex("\n") + 1
        return [*tokens, SplToken("end", "", line, len(text) - line_start + 1)]

    def _unescape(self, token: SplToken) -> str:
        def replace(escape: re.Match[str]) -> str:
            code = escape[1]
            if len(code) == 5:
                if 0xD800 <= int(code[1:], 16) < 0xE000:
                    self.fail(f"\\{code} is not a valid character", token)
                return chr(int(code[1:], 16))
            return _ESCAPES.get(code, code)

        return _ESCAPE.sub(replace, token.value[1 : token.value.rindex('"')])
