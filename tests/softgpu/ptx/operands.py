"""Builds the C expressions that read and write the operands of an instruction.

Every register is an unsigned integer that holds raw bits. The instruction's type gives them a meaning.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from tests.softgpu.ptx.syntax import TYPES, bits, c_name, c_type, groups, is_float, split

_ROUNDING_MODES = {"rz": "FE_TOWARDZERO", "rm": "FE_DOWNWARD", "rp": "FE_UPWARD"}
_BUILT_IN = {
    **{
        f"%{name}.{axis}": f"machine->{name}[{index}]"
        for name in ("tid", "ntid", "ctaid", "nctaid")
        for index, axis in enumerate("xyz")
    },
    # Each reading advances the clock, so a kernel that spins ends soon.
    **dict.fromkeys(("%clock", "%clock64", "%globaltimer"), "(machine->clock += 100000)"),
    "%laneid": "machine->lane",
    "WARP_SZ": "32",
    "_": "(u64){0}",  # a result that is discarded
}


def raw(operand: str, symbols: Mapping[str, str]) -> str:
    """Return an expression for the bits of a register, a constant or an address."""
    operand = operand.strip()
    if operand.startswith("!"):
        return "!" + raw(operand[1:], symbols)
    if re.match(r"0[fFdD][0-9A-Fa-f]{8}", operand):
        return f"0x{operand[2:]}ull"
    if re.fullmatch(r"-?(0[xX][0-9A-Fa-f]+|\d+)U?", operand):
        return f"({operand.rstrip('U')}ull)"
    if "+" in operand:
        return "(" + " + ".join(raw(term, symbols) for term in operand.split("+")) + ")"
    return _BUILT_IN.get(operand) or symbols.get(operand) or c_name(operand)


class Instruction:
    """A parsed instruction. In `@%p1 add.rn.f32 a, b, c`, the guard is `%p1` and the flags are `rn` and `f32`."""

    def __init__(self, text: str, symbols: Mapping[str, str]) -> None:
        self.text = text
        self.guard, opcode, operands = groups(r"(?:@(!?[\w%]+)\s+)?([\w.:]+)\s*(.*)", text)
        self.name, *self.flags = opcode.split(".")
        self.kinds = [flag for flag in self.flags if flag in TYPES]
        self.operands = split(operands)
        self._symbols = symbols

    @property
    def kind(self) -> str:
        """The type of the result."""
        return self.kinds[0]

    def unsupported(self) -> NotImplementedError:
        return NotImplementedError(f"the software device lacks this PTX instruction: {self.text}")

    def choose(self, by_flag: Mapping[str, str]) -> str | None:
        """Return the entry for the first flag that has one."""
        return next((by_flag[flag] for flag in self.flags if flag in by_flag), None)

    def raw(self, operand: str) -> str:
        return raw(operand, self._symbols)

    def read(self, operand: str, kind: str) -> str:
        """Return an expression for the operand's value."""
        if kind == "pred":
            return f"(u8)!!{self.raw(operand)}"
        if not is_float(kind):
            return f"({c_type(kind)}){self.raw(operand)}"
        if re.fullmatch(r"-?\d+\.\d*", operand):
            return f"({c_type(kind)}){operand}"
        if kind == "bf16":
            return f"BITCAST(u32, f32, (u32){self.raw(operand)} << 16)"
        return self._flushed(f"BITCAST(u{bits(kind)}, {kind}, {self.raw(operand)})", kind)

    def write(self, operand: str, kind: str, value: str) -> str:
        """Return a statement that stores a value in the operand."""
        if not is_float(kind):
            return f"{self.raw(operand)} = ({c_type(kind)})({value})" + (" & 1" if kind == "pred" else "")
        if "sat" in self.flags:
            value = f"saturated({value})"
        return f"{self.raw(operand)} = {kind}_bits({self._flushed(value, kind)})"

    def result(self, value: str) -> str:
        """Return a statement that stores the instruction's result."""
        return self.write(self.operands[0], self.kind, value)

    def _flushed(self, value: str, kind: str) -> str:
        return f"ftz({value})" if kind == "f32" and "ftz" in self.flags else value

    def pointer(self, operand: str, size: int, *, write: bool) -> str:
        """Return an expression for the host address of a memory operand such as `[%rd1+4]`."""
        address = self.raw(operand[1:-1])
        if "shared" in self.flags:
            return f"(machine->shared + ((u32){address} & 0xFFFFF))"
        if {"param", "local", "const"} & set(self.flags):
            return f"(char *){address}"
        return f"machine->at({address}, {size}, {int(write)})"

    def rounded(self, formula: str, values: Sequence[str], source_kind: str) -> str:
        """Return an expression that evaluates `formula` on `values` in the instruction's rounding mode."""
        if not (mode := self.choose(_ROUNDING_MODES)):
            return formula.format(*values)
        names = [f"operand{index}" for index in range(len(values))]
        setup = "; ".join(f"volatile {c_type(source_kind)} {n} = {v}" for n, v in zip(names, values, strict=True))
        return f"ROUNDED({mode}, {c_type(self.kind)}, {setup}, {formula.format(*names)})"
