"""Translates the PTX instructions that compute: conversions, comparisons, and float and integer arithmetic."""

from __future__ import annotations

from tests.softgpu.ptx.operands import Instruction
from tests.softgpu.ptx.syntax import bits, c_type, is_float

OPERATORS = {"add": "+", "sub": "-", "mul": "*", "div": "/", "and": "&", "or": "|", "xor": "^"}
_TO_INTEGRAL = {"rni": "rint", "rzi": "trunc", "rmi": "floor", "rpi": "ceil"}
_RELATIONS = {"eq": "==", "ne": "!=", "lt": "<", "le": "<=", "gt": ">", "ge": ">="}
_RELATIONS |= {"lo": "<", "ls": "<=", "hi": ">", "hs": ">="}  # for unsigned integers
_CLASSES = {"finite": "isfinite", "infinite": "isinf", "notanumber": "isnan", "normal": "isnormal"}
_FUNCTIONS = {"ex2": "exp2", "lg2": "log2", "abs": "fabs", "mad": "fma"}
_FUNCTIONS |= {name: name for name in ("sqrt", "sin", "cos", "tanh", "fma")}


def translate(instruction: Instruction) -> str:
    if not instruction.kinds or any(kind.endswith("x2") for kind in instruction.kinds):
        raise instruction.unsupported()
    if instruction.name == "cvt":
        return _conversion(instruction)
    if instruction.name in ("setp", "set"):
        return _comparison(instruction)
    if is_float(instruction.kind):
        return _float(instruction)
    if instruction.name in ("mul", "mad", "madc", "add", "sub", "addc", "subc"):
        return _sum_or_product(instruction)
    if instruction.name in ("bfe", "bfi", "bfind", "shf", "lop3", "prmt"):
        return _bit_field(instruction)
    return _integer(instruction)


def _values(instruction: Instruction) -> list[str]:
    return [instruction.read(operand, instruction.kind) for operand in instruction.operands[1:]]


def _conversion(instruction: Instruction) -> str:
    if len(instruction.operands) != 2:
        raise instruction.unsupported()
    target, source = instruction.kinds
    value = instruction.read(instruction.operands[1], source)
    if function := instruction.choose(_TO_INTEGRAL):
        value = f"__builtin_{function}({value})"
    if is_float(target):
        return instruction.result(instruction.rounded(f"({c_type(target)}){{}}", [value], source))
    if not is_float(source) and "sat" not in instruction.flags:
        return instruction.result(value)
    width = bits(target)
    low, high = (-(1 << width - 1), (1 << width - 1) - 1) if target.startswith("s") else (0, (1 << width) - 1)
    of_nan = f"1ull << {width - 1}" if 64 in (width, bits(source)) else "0"
    clamped = f"x <= {low}.0L ? {low}ull : x >= {high}.0L ? {high}ull : (u64)({c_type(target)})x"
    return f"long double x = {value}; " + instruction.result(f"x != x ? {of_nan} : {clamped}")


def _comparison(instruction: Instruction) -> str:
    kind, relation = instruction.kinds[-1], instruction.flags[0]
    target, left, right, *combined = instruction.operands
    ordered, unordered = "a == a && b == b", "a != a || b != b"
    if relation in ("num", "nan"):
        test = ordered if relation == "num" else unordered
    else:
        test = f"a {_RELATIONS[relation[:2]]} b"
        if is_float(kind):  # A relation that ends in "u" also holds for NaN.
            test = f"{unordered} || {test}" if relation[2:] else f"{ordered} && {test}"
    code = f"{c_type(kind)} a = {instruction.read(left, kind)}, b = {instruction.read(right, kind)}; u8 holds = {test}"
    suffix = f" {OPERATORS[instruction.flags[1]]} {instruction.read(combined[0], 'pred')}" if combined else ""
    if instruction.name == "set":
        true = 1 if is_float(instruction.kind) else -1
        return f"{code}; " + instruction.result(f"(holds{suffix}) ? {true} : 0")
    # In `p|q`, the optional second predicate receives the opposite.
    for predicate, value in zip(target.split("|"), ("holds", "!holds"), strict=False):
        code += f"; {instruction.raw(predicate)} = {value}{suffix}"
    return code


def _float(instruction: Instruction) -> str:
    name, values = instruction.name, _values(instruction)
    suffix = "f" if instruction.kind == "f32" else ""
    if name == "testp":
        test = _CLASSES[instruction.flags[0]]
        return f"{instruction.raw(instruction.operands[0])} = !!__builtin_{test}({values[0]})"
    others = {
        "neg": "-{0}",
        "rcp": "1 / {0}",
        "rsqrt": "1 / __builtin_sqrt({0})",
        "copysign": f"__builtin_copysign{suffix}({{1}}, {{0}})",
    }
    if name in OPERATORS:
        formula = f"{{0}} {OPERATORS[name]} {{1}}"
    elif name in _FUNCTIONS:
        formula = f"__builtin_{_FUNCTIONS[name]}{suffix}({', '.join(['{}'] * len(values))})"
    elif name in ("min", "max"):
        formula = _extreme("<" if name == "min" else ">", nan_wins="NaN" in instruction.flags)
    elif name in others:
        formula = others[name]
    else:
        raise instruction.unsupported()
    return instruction.result(instruction.rounded(formula, values, instruction.kind))


def _extreme(relation: str, *, nan_wins: bool) -> str:
    """Return the formula of min or max, for which -0 is less than +0."""
    nans = "{0} != {0} ? {0} : {1} != {1} ? {1}" if nan_wins else "{0} != {0} ? {1} : {1} != {1} ? {0}"
    first_wins = f"{{0}} {relation} {{1}} || ({{0}} == {{1}} && 1 / (f64){{0}} {relation} 0)"
    return f"{nans} : {first_wins} ? {{0}} : {{1}}"


def _sum_or_product(instruction: Instruction) -> str:
    name, kind, flags, operands = instruction.name, instruction.kind, instruction.flags, instruction.operands
    if "sat" in flags:
        raise instruction.unsupported()
    a, b = _values(instruction)[:2]
    if name in ("mul", "mad", "madc"):
        product = f"(unsigned __int128){a} * (unsigned __int128){b}" + (f" >> {bits(kind)}" if "hi" in flags else "")
        if "wide" in flags:
            kind = kind[0] + str(2 * bits(kind))
        if name == "mul":
            return instruction.write(operands[0], kind, product)
        a, b = f"({c_type(kind)})({product})", instruction.read(operands[3], kind)
    sign, unsigned = "-" if name.startswith("sub") else "+", f"(u{bits(kind)})"
    carry = "carry" if name.endswith("c") else "0"
    code = f"__int128 x = (__int128){unsigned}{a} {sign} {unsigned}{b} {sign} {carry}; "
    code += instruction.write(operands[0], kind, "x")
    return code + (f"; carry = x >> {bits(kind)} & 1" if "cc" in flags else "")


def _bit_field(instruction: Instruction) -> str:
    name, kind, flags = instruction.name, instruction.kind, instruction.flags
    values = _values(instruction)
    counts = [f"(u32){instruction.raw(operand)}" for operand in instruction.operands[1:]]
    if name == "bfe":
        mask = f"ones({counts[2]} & 255)"
        extended = f"x & ~({mask} >> 1) ? x | ~{mask} : x" if kind.startswith("s") else "x"
        return f"u64 x = (u64)((__int128){values[0]} >> ({counts[1]} & 127)) & {mask}; " + instruction.result(extended)
    if name == "bfi":
        merged = f"({values[1]} & ~mask) | ((u64){values[0]} << {counts[2]} & mask)"
        return f"u64 mask = ones({counts[3]} & 255) << {counts[2]}; " + instruction.result(merged)
    if name == "bfind" and kind.startswith("u"):
        zeros = f"__builtin_clzll({values[0]})"
        place = f"{zeros} - {64 - bits(kind)}" if "shiftamt" in flags else f"63 - {zeros}"
        return instruction.result(f"!{values[0]} ? -1 : {place}")
    if name == "shf":
        shift = f"({counts[2]} & 31)" if "wrap" in flags else f"({counts[2]} > 32 ? 32 : {counts[2]})"
        pair = f"((u64){values[1]} << 32 | {values[0]})"
        return instruction.result(f"{pair} << {shift} >> 32" if "l" in flags else f"{pair} >> {shift}")
    if name == "lop3":  # The last operand is a truth table, and each of its set bits contributes one term.
        table = int(instruction.operands[4], 0)
        terms = [
            " & ".join(value if row & bit else f"~{value}" for value, bit in zip(values[:3], (4, 2, 1), strict=True))
            for row in range(8)
            if table >> row & 1
        ]
        return instruction.result(" | ".join(["0", *terms]))
    if name == "prmt" and len(flags) == 1:
        return instruction.result(f"permuted((u64){values[1]} << 32 | {values[0]}, {values[2]})")
    raise instruction.unsupported()


def _integer(instruction: Instruction) -> str:
    width, kind, values = bits(instruction.kind), c_type(instruction.kind), _values(instruction)
    a, b = values[0], values[-1]
    shift = f"(u32){instruction.raw(instruction.operands[-1])}"
    by_minus_one = f"{b} == ({kind})-1 && ({kind})-1 < 0"  # The host would trap on the lowest integer, and on zero.
    formulas = {
        **{name: f"{a} {OPERATORS[name]} {b}" for name in ("and", "or", "xor")},
        "div": f"!{b} ? -1 : {by_minus_one} ? -{a} : {a} / {b}",
        "rem": f"!{b} ? {a} : {by_minus_one} ? 0 : {a} % {b}",
        "shl": f"{shift} >= {width} ? 0 : (u64){a} << {shift}",
        "shr": f"{shift} >= {width} ? {a} >> {width - 1} >> 1 : {a} >> {shift}",
        "min": f"{a} < {b} ? {a} : {b}",
        "max": f"{a} > {b} ? {a} : {b}",
        "abs": f"{a} < 0 ? -{a} : {a}",
        "neg": f"-{a}",
        "not": f"~{a}",
        "cnot": f"!{a}",
        "brev": f"reversed({a}, {width})",
        "popc": f"__builtin_popcountll({a})",
        "clz": f"{a} ? __builtin_clzll({a}) - {64 - width} : {width}",
    }
    if instruction.name not in formulas:
        raise instruction.unsupported()
    return instruction.result(formulas[instruction.name])
