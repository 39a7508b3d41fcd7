"""Both commands judge the catalogue's NumPy scripts rightly. CI runs one correct script and one other."""

import pytest

from tests.sampling import rotating
from tests.verdicts.catalogue import COMMANDS, FAILED, PASSED, UNVERIFIED, check, names

pytestmark = pytest.mark.timeout(400)

SCRIPTS = "numpy", "table", "two_models"
CORRECT, OTHERS = names(*SCRIPTS, verdicts=[PASSED]), names(*SCRIPTS, verdicts=[FAILED, UNVERIFIED])


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("name", [*rotating(CORRECT, 1), *rotating(OTHERS, 1)])
def test_a_script_is_judged_rightly(name, command, tmp_path):
    check(name, command, tmp_path)
