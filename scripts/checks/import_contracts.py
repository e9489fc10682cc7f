"""A contract type for import-linter, registered in importlinter.toml."""

from __future__ import annotations

from graphlib import CycleError, TopologicalSorter

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, output


class AcyclicModules(Contract):
    """Forbids import cycles between modules, including imports inside functions and under `TYPE_CHECKING`.

    The built-in `acyclic_siblings` compares whole folders instead. It also rejects two folders that import different
    modules of each other, as some in `services` and `agent` do.
    """

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:  # noqa: ARG002 import-linter passes it by name
        importers = {module: graph.find_modules_that_directly_import(module) for module in sorted(graph.modules)}
        try:
            TopologicalSorter(importers).prepare()
        except CycleError as error:
            return ContractCheck(kept=False, metadata={"cycle": error.args[1]})
        return ContractCheck(kept=True)

    def render_broken_contract(self, check: ContractCheck) -> None:
        output.print_error("Import cycle: " + " -> ".join(check.metadata["cycle"]))
        output.print_error("Move the shared code to its own module, or depend on a Protocol instead of the class.")
