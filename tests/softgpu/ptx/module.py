"""Translates a module of PTX, the documented virtual instruction set that NVRTC emits, into a C file."""

from __future__ import annotations

import re

from tests.softgpu.ptx import instructions
from tests.softgpu.ptx.operands import Instruction, raw
from tests.softgpu.ptx.syntax import Variable, bits, c_name, groups, split

DYNAMIC_SHARED_OFFSET = 1 << 19
ASSERTION_FAILED = 710
"""The value of cudaErrorAssert."""
_COMMENT = re.compile(r"//[^\n]*|/\*.*?\*/", re.DOTALL)
_IGNORED_DIRECTIVE = re.compile(r"^\s*\.(version|target|address_size|file|loc|pragma)\b.*", re.MULTILINE)
_FUNCTION_HEAD = re.compile(r"\.(entry|func)\s*(?:\(([^)]*)\))?\s*([\w$]+)\s*(?:\(([^)]*)\))?[^;{]*([;{])")
_STATEMENT = re.compile(r"\s*([{}]|[\w$]+\s*:(?!:)|[^;]+;)")
_WAIT = re.compile(r"\b(bar|barrier|shfl|vote)\.")


def to_c(ptx: str) -> str:
    """Return C source that defines `kernels`, `variables` and `variable_bytes`. Raises NotImplementedError."""
    return _Module(_IGNORED_DIRECTIVE.sub("", _COMMENT.sub("", ptx))).source()


class _Module:
    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0
        self._cooperates = bool(_WAIT.search(text))
        self._symbols: dict[str, str] = {}
        """The C expression for the address of each variable."""
        self._globals = {"char unused": "0"}
        """The declaration and the initial value of each global variable. C has no empty struct."""
        self._shared_bytes = 0
        self._branch_tables: dict[str, list[str]] = {}
        self._last_label = ""
        self._functions: list[str] = []
        self._kernels: list[str] = []

    def source(self) -> str:
        while head := _FUNCTION_HEAD.search(self._text, self._position):
            self._declare_globals(self._text[self._position : head.start()])
            self._position = head.end()
            self._function(head)
        self._declare_globals(self._text[self._position :])
        fields = " ".join(f"{declaration};" for declaration in self._globals)
        return "\n".join(
            [
                '#include "instructions.h"',
                f"struct {{ {fields} }} variables = {{{', '.join(self._globals.values())}}};",
                "u64 variable_bytes = sizeof variables;",
                *self._functions,
                f"Kernel kernels[] = {{{', '.join([*self._kernels, '{0}'])}}};",
            ]
        )

    def _declare_globals(self, text: str) -> None:
        for declaration in text.split(";")[:-1]:
            self._declare(declaration.strip())

    def _declare(self, text: str) -> str:
        """Record a variable's address. Return its C declaration if it is local to a function."""
        variable = Variable.parse(text)
        name = c_name(variable.name)
        if ".shared" in text:
            self._symbols[variable.name] = str(DYNAMIC_SHARED_OFFSET if ".extern" in text else self._shared_bytes)
            self._shared_bytes += -(-variable.size // 16) * 16
            return ""
        if ".global" in text or ".const" in text:
            self._symbols[variable.name] = f"(u64)variables.{name}"
            values = (raw(value, self._symbols) for value in split((variable.initial or "0").strip("{} ")))
            declaration = f"_Alignas(16) u{bits(variable.kind)} {name}[{variable.elements}]"
            self._globals[declaration] = "{" + ", ".join(values) + "}"
            return ""
        self._symbols[variable.name] = f"(u64){name}"
        return f"_Alignas(16) char {name}[{variable.size}];"

    def _function(self, head: re.Match[str]) -> None:
        kind, result, name, arguments, end = head.groups("")
        parameters = [Variable.parse(one) for one in (*split(result), *split(arguments))]
        self._symbols |= {one.name: f"(u64){c_name(one.name)}" for one in parameters}
        signature = f"static void {c_name(name)}({', '.join(f'char *{c_name(one.name)}' for one in parameters)})"
        if end == "{":
            self._functions.append(f"{signature} {{ u8 carry = 0;\n{self._body()}")
        elif not self._text[: head.start()].rstrip().endswith(".extern"):
            self._functions.append(f"{signature};")
        elif name == "vprintf":
            self._functions.append(f"{signature} {{}}")
        else:  # assert, or a function that the device lacks
            self._functions.append(f"{signature} {{ machine->trap({ASSERTION_FAILED}); }}")
        if kind == "entry":
            self._export(name, parameters)

    def _export(self, name: str, parameters: list[Variable]) -> None:
        arguments = ", ".join(f"parameters[{at}]" for at in range(len(parameters)))
        self._functions.append(f"static void run_{c_name(name)}(char **parameters) {{ {c_name(name)}({arguments}); }}")
        sizes = ", ".join([*(str(one.size) for one in parameters), "0"])
        fields = f'"{name}", run_{c_name(name)}, {int(self._cooperates)}, {len(parameters)}, (int[]){{{sizes}}}'
        self._kernels.append(f"{{{fields}}}")

    def _body(self) -> str:
        """Translate statements up to and including the brace that closes the function."""
        lines, depth = [], 1
        while depth:
            if not (match := _STATEMENT.match(self._text, self._position)):
                raise NotImplementedError("a PTX function does not end")
            self._position = match.end()
            depth += {"{": 1, "}": -1}.get(match[1], 0)
            lines.append(self._statement(match[1]))
        return "\n".join(lines)

    def _statement(self, text: str) -> str:
        if text in ("{", "}"):
            return text
        is_label, text = text.endswith(":"), text[:-1].strip()
        if is_label:
            self._last_label = text
            return f"{c_name(text)}:;"
        if text.startswith(".reg"):
            return _registers(text)
        if text.startswith(".branchtargets"):
            self._branch_tables[self._last_label] = split(text.removeprefix(".branchtargets"))
            return ""
        if text.startswith("."):
            return self._declare(text)
        instruction = Instruction(text, self._symbols)
        block = f"{{ {instructions.translate(instruction, self._branch_tables)}; }}"
        return f"if ({instruction.raw(instruction.guard)}) {block}" if instruction.guard else block


def _registers(text: str) -> str:
    """Translate a declaration of registers. `%r<2>` declares `%r0` and `%r1`."""
    kind, listed = groups(r"\.reg\s*\.(\w+)\s+(.*)", text)
    names: list[str] = []
    for entry in split(listed):
        name, count = groups(r"([^<]+)(?:<(\d+)>)?", entry)
        names += [f"{name}{index}" for index in range(int(count))] if count else [name]
    return f"u{bits(kind)} {', '.join(map(c_name, names))};"
