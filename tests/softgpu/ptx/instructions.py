"""Translates one PTX instruction into C. This module has those for control flow, memory and cooperation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from tests.softgpu.ptx import arithmetic
from tests.softgpu.ptx.operands import Instruction
from tests.softgpu.ptx.syntax import bits, c_name, c_type, split

LAUNCH_FAILURE = 719
"""The value of cudaErrorLaunchFailure."""


def translate(instruction: Instruction, branch_tables: Mapping[str, Sequence[str]]) -> str:
    """Return C statements. Raises NotImplementedError for an instruction that is not handled."""
    operands, raw = instruction.operands, instruction.raw
    match instruction.name:
        case "membar" | "fence" | "nanosleep" | "prefetch":
            return ""  # Only one thread runs at a time.
        case "ret" | "exit":
            return "return"
        case "trap":
            return f"machine->trap({LAUNCH_FAILURE})"
        case "bra":
            return f"goto {c_name(operands[0])}"
        case "brx":
            cases = (f"case {at}: goto {c_name(label)};" for at, label in enumerate(branch_tables[operands[1]]))
            return f"switch ({raw(operands[0])}) {{ {' '.join(cases)} }}"
        case "call":
            return _call(operands)
        case "bar" | "barrier":
            return _barrier(instruction)
        case "shfl" | "vote" | "activemask":
            return _in_warp(instruction)
        case "ld" | "ldu" | "st":
            return _load_or_store(instruction)
        case "atom":
            return _atomic(instruction, operands)
        case "red":
            return _atomic(instruction, ["_", *operands])
        case "cvta":
            return _converted_address(instruction)
        case "mov":
            return _move(instruction)
        case "selp":
            return f"{raw(operands[0])} = {raw(operands[3])} ? {raw(operands[1])} : {raw(operands[2])}"
    return arithmetic.translate(instruction)


def _call(operands: Sequence[str]) -> str:
    """Translate `call (result), function, (arguments)`. All are passed by address, with the result first."""
    function = next(operand for operand in operands if not operand.startswith("("))
    arguments = [c_name(name) for group in operands if group.startswith("(") for name in split(group[1:-1])]
    return f"{c_name(function)}({', '.join(arguments)})"


def _barrier(instruction: Instruction) -> str:
    operands = instruction.operands
    if "warp" in instruction.flags:
        return "machine->exchange(0)"
    if "red" in instruction.flags:
        forms = {"and": "!machine->barrier(!{})", "or": "!!machine->barrier({})", "popc": "machine->barrier({})"}
        if form := instruction.choose(forms):
            return f"{instruction.raw(operands[0])} = " + form.format(instruction.raw(operands[-1]))
    if len(operands) != 1:  # a barrier for a part of the block
        raise instruction.unsupported()
    return "machine->barrier(0)"


def _in_warp(instruction: Instruction) -> str:
    operands, raw = instruction.operands, instruction.raw
    if instruction.name == "activemask":
        return f"{raw(operands[0])} = ~0u"
    mode = instruction.flags[1]
    if instruction.name == "vote":
        form = {"ballot": "ballot({}, {})", "any": "!!ballot({}, {})", "all": "!ballot({}, !{})"}[mode]
        return f"{raw(operands[0])} = " + form.format(raw(operands[2]), raw(operands[1]))
    value, _, valid = operands[0].partition("|")
    shuffle = f"shuffled('{mode[0]}', {', '.join(map(raw, operands[1:4]))}, &valid)"
    return f"u8 valid; {raw(value)} = {shuffle}; {raw(valid or '_')} = valid"


def _load_or_store(instruction: Instruction) -> str:
    kind, stores = instruction.kind, instruction.name == "st"
    vector, address = reversed(instruction.operands) if stores else instruction.operands[:2]
    registers = [instruction.raw(operand) for operand in split(vector.strip("{}"))]
    cell = kind if kind.startswith("s") else f"u{bits(kind)}"  # A signed load extends the sign.
    pointer = instruction.pointer(address, bits(kind) // 8 * len(registers), write=stores)
    moves = (f"cells[{at}] = {one}" if stores else f"{one} = cells[{at}]" for at, one in enumerate(registers))
    return f"{cell} *cells = (void *){pointer}; " + "; ".join(moves)


def _atomic(instruction: Instruction, operands: Sequence[str]) -> str:
    kind = instruction.kind
    if kind == "f32":
        instruction.flags.append("ftz")  # An atomic addition always flushes denormals.
    formulas = {
        **{name: f"a {operator} b" for name, operator in arithmetic.OPERATORS.items()},
        "exch": "b",
        "min": "a < b ? a : b",
        "max": "a > b ? a : b",
        "inc": "a >= b ? 0 : a + 1",
        "cas": f"a == b ? {instruction.raw(operands[-1])} : a",
    }
    if not (formula := instruction.choose(formulas)):
        raise instruction.unsupported()
    old, new = c_name("old"), c_name("new")
    pointer = instruction.pointer(operands[1], bits(kind) // 8, write=True)
    return (
        f"u{bits(kind)} *cell = (void *){pointer}, {old} = *cell, {new}; "
        f"{c_type(kind)} a = {instruction.read('old', kind)}, b = {instruction.read(operands[2], kind)}; "
        f"{instruction.write('new', kind, formula)}; *cell = {new}; {instruction.raw(operands[0])} = {old}"
    )


def _converted_address(instruction: Instruction) -> str:
    """Only addresses in shared memory differ from generic ones: they are offsets."""
    target, source = map(instruction.raw, instruction.operands)
    if "shared" not in instruction.flags:
        return f"{target} = {source}"
    return f"{target} = {source} {'-' if 'to' in instruction.flags else '+'} (u64)machine->shared"


def _move(instruction: Instruction) -> str:
    """Either side may be a list of narrower registers in braces, with the lowest bits first."""
    (target, source), raw = instruction.operands, instruction.raw
    if instruction.kind == "pred":
        return f"{raw(target)} = !!{raw(source)}"
    unpacks = target.startswith("{")
    pieces = split((target if unpacks else source).strip("{}"))
    width = bits(instruction.kind) // len(pieces)
    if unpacks:
        return "; ".join(f"{raw(one)} = (u{width})({raw(source)} >> {at * width})" for at, one in enumerate(pieces))
    return f"{raw(target)} = " + " | ".join(
        f"(u64)(u{width}){raw(one)} << {at * width}" for at, one in enumerate(pieces)
    )
