"""Custom contract types for import-linter."""

import graphlib
from typing import Any

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output


def within(module: str, packages: set[str]) -> bool:
    return any(module == package or module.startswith(f"{package}.") for package in packages)


class MayImportOnly(Contract):
    """Within this project, `importers` may import only the modules in `allowed`.

    The built-in contracts list what is forbidden. This one lists what is allowed, so it also covers future modules.
    """

    importers: Any = fields.SetField(subfield=fields.StringField())
    allowed: Any = fields.SetField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        importers, allowed = set(self.importers), set(self.allowed)
        ours = set(self.session_options["root_packages"])
        sources = sorted(module for module in graph.modules if within(module, importers))
        if missing := sorted(importer for importer in importers if importer not in graph.modules):
            raise ValueError(f"no such module: {', '.join(missing)}")
        broken = [
            detail
            for source in sources
            for target in sorted(graph.find_modules_directly_imported_by(source))
            if within(target, ours) and not within(target, allowed)
            for detail in graph.get_import_details(importer=source, imported=target)
        ]
        return ContractCheck(kept=not broken, metadata={"broken": broken})

    def render_broken_contract(self, check: ContractCheck) -> None:
        allowed = ", ".join(sorted(self.allowed))
        for detail in check.metadata["broken"]:
            where = f"{detail['importer']}:{detail['line_number']}"
            output.print_error(f"{where} imports {detail['imported']}; allowed: {allowed}", bold=False)


class RecordedImports(Contract):
    """Within this project, the package `importer` imports exactly the `modules`, apart from its own.

    An entry does not cover the modules below it. An unused entry breaks the contract, so it must be removed.
    """

    importer: Any = fields.StringField()
    modules: Any = fields.SetField(subfield=fields.StringField())

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        own, recorded = {self.importer}, set(self.modules)
        ours = set(self.session_options["root_packages"])
        imports = {
            (source, target)
            for source in graph.modules
            if within(source, own)
            for target in graph.find_modules_directly_imported_by(source)
            if within(target, ours) and not within(target, own)
        }
        unused = recorded - {target for _, target in imports}
        problems = [f"{source} imports {target}" for source, target in sorted(imports) if target not in recorded]
        problems += [f"{module} is no longer imported; remove it from the list" for module in sorted(unused)]
        return ContractCheck(kept=not problems, metadata={"problems": problems})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for problem in check.metadata["problems"]:
            output.print_error(problem, bold=False)


class NoCycles(Contract):
    """No module imports itself through other modules, even under `TYPE_CHECKING` or in a function.

    The built-in `acyclic_siblings` treats each subpackage as one unit. That rejects a feature whose records are
    imported by a shared module while its request handlers import that module.
    """

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        imports = {one: graph.find_modules_directly_imported_by(one) for one in graph.modules}
        try:
            graphlib.TopologicalSorter(imports).prepare()
        except graphlib.CycleError as error:
            return ContractCheck(kept=False, metadata={"cycle": error.args[1][::-1]})
        return ContractCheck(kept=True)

    def render_broken_contract(self, check: ContractCheck) -> None:
        output.print_error(" -> ".join(check.metadata["cycle"]), bold=False)
