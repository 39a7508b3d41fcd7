"""The test vectors in docs/protocol.md."""

import json
import re
from pathlib import Path

PAGE = (Path(__file__).parents[2] / "docs/protocol.md").read_text()
VECTORS = json.loads(re.search(r"```json\n(.*?)```", PAGE, re.DOTALL)[1])
