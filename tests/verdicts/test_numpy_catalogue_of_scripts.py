"""Both commands judge the catalogue's NumPy scripts rightly.

CI runs one script that must not pass. In test_readme.py, a correct script passes both commands.
"""

import pytest

from tests.sampling import rotating, sample
from tests.verdicts.catalogue import COMMANDS, FAILED, PASSED, UNVERIFIED, check, names

pytestmark = pytest.mark.timeout(400)

SCRIPTS = "numpy", "table", "two_models"
CORRECT, OTHERS = names(*SCRIPTS, verdicts=[PASSED]), names(*SCRIPTS, verdicts=[FAILED, UNVERIFIED])


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("name", [*sample(CORRECT, 0), *rotating(OTHERS, 1)])
def test_a_script_is_judged_rightly(name, command, tmp_path):
    check(name, command, tmp_path)
