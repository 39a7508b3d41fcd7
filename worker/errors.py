"""Re-exports the exceptions of `paramserver.errors` for the client's modules."""

from paramserver.errors import Cancelled as Cancelled
from paramserver.errors import CheckpointError as CheckpointError
from paramserver.errors import Closed as Closed
from paramserver.errors import DeadlineExceeded as DeadlineExceeded
from paramserver.errors import DeviceFailed as DeviceFailed
from paramserver.errors import DeviceOutOfMemory as DeviceOutOfMemory
from paramserver.errors import FailedPrecondition as FailedPrecondition
from paramserver.errors import Forked as Forked
from paramserver.errors import Gone as Gone
from paramserver.errors import InvalidArgument as InvalidArgument
from paramserver.errors import LockLost as LockLost
from paramserver.errors import NonFinite as NonFinite
from paramserver.errors import NormTooLarge as NormTooLarge
from paramserver.errors import NotFound as NotFound
from paramserver.errors import OutcomeUnknown as OutcomeUnknown
from paramserver.errors import ParameterServerError as ParameterServerError
from paramserver.errors import ProtocolError as ProtocolError
from paramserver.errors import RankTaken as RankTaken
from paramserver.errors import ResourceExhausted as ResourceExhausted
from paramserver.errors import SessionFileError as SessionFileError
from paramserver.errors import SpecMismatch as SpecMismatch
from paramserver.errors import StepPassed as StepPassed
from paramserver.errors import TableFull as TableFull
from paramserver.errors import Unavailable as Unavailable
