"""Makes warm restarts possible. Python runs this module in each worker of `paramserver launch`, before its script.

A warm restart skips the slow import of libraries such as PyTorch. A running worker lists each library that it imports
in a file, which is called the record. The launcher then starts a spare process with the same command, called the
standby. The standby imports the recorded libraries and waits inside this module. When the worker fails, the standby (or
a fork of it) returns from this module, and the interpreter runs the script as usual. `launcher/standby.py` is the
launcher's side.

A standby never executes any of the user's modules. Before the script runs, this module removes its own directory from
the module search path and unsets PARAMSERVER_HOOK. The script and its subprocesses therefore see neither.

The worker may use a different interpreter from the launcher, and the user's modules may shadow the standard library.
This file therefore imports only modules that are built in or already loaded.

Each rank has its own standby, because a library may read `RANK` at import. Parsing the script instead of recording its
imports would miss lazy ones, and running it with `runpy` would change its command line and tracebacks. A standby
imports at normal priority, because `nice` cannot be undone without privileges.
"""

import _thread
import os
import sys

VARIABLE = "PARAMSERVER_HOOK"
RESTART_COUNT = "TORCHELASTIC_RESTART_COUNT"
MESSAGE_BYTES = 1 << 16
_PR_SET_PDEATHSIG, _SIGKILL = 1, 9
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_bootstrap = sys.modules["_frozen_importlib"]

_IMPORTS_USER_CODE = "it imports {}, which is not an installed library and counts as part of the script"

# Maps each module with a global random number generator to two functions. The first reads the generator's state, and
# the second reseeds it from the operating system.
_GENERATORS = {
    "random": (lambda module: module.getstate(), lambda module: module.seed()),
    "numpy.random": (lambda module: _numpy_state(module), lambda module: module.seed()),
    "torch": (lambda module: module.get_rng_state().tolist(), lambda module: module.default_generator.seed()),
}


class UserCode(BaseException):
    """Raised in a standby when a library tries to import one of the user's modules.

    It derives from BaseException so that `except Exception` in the library does not catch it.
    """


def _numpy_state(module) -> list:
    state = module.get_state(legacy=False)
    return [one.tolist() if hasattr(one, "tolist") else one for one in (*state.pop("state").values(), *state.values())]


def _generator_state(name: str) -> object:
    try:
        return _GENERATORS[name][0](sys.modules[name])
    except Exception:  # an unrelated module has the same name
        return None


def _settings() -> dict:
    """Return the process-wide settings that a library may read at import time. Users see the keys in messages."""
    found: dict = {**os.environ, "sys.argv": sys.argv[1:], "the working directory": os.stat(".")[1:3]}
    torch, jax = sys.modules.get("torch"), sys.modules.get("jax")
    found["the default dtype"] = str(getattr(torch, "get_default_dtype", lambda: "torch.float32")())
    found["the default device"] = str(getattr(getattr(torch, "_GLOBAL_DEVICE_CONTEXT", None), "device_context", None))
    found["jax_enable_x64"] = getattr(getattr(jax, "config", None), "jax_enable_x64", False)
    found |= {"sys.stdout": id(sys.stdout), "sys.stderr": id(sys.stderr)}
    if get_logger := getattr(sys.modules.get("logging"), "getLogger", None):
        # By default, `logging.config` disables the loggers that exist, including those of preloaded libraries.
        found["the logging configuration"] = get_logger("paramserver.launch").disabled or None
    return found


def _handlers() -> dict:
    """Return the settings that both a script and an import may change, so that the order of the two matters."""
    signals = sys.modules["_signal"]
    found: dict = {f"the handler of signal {number}": signals.getsignal(number) for number in range(1, 32)}
    found["sys.excepthook"] = sys.excepthook
    if root := getattr(sys.modules.get("logging"), "root", None):
        for name, logger in [("root", root), *root.manager.loggerDict.items()]:
            if hasattr(logger, "handlers"):
                found[f"the handlers of the {name} logger"] = list(logger.handlers) or None
                found[f"the level of the {name} logger"] = logger.level - 30 * (logger is root) or None
    return found


def _differing(before: dict, after: dict) -> set:
    return {key for key in {*before, *after} if before.get(key) != after.get(key)}


def version(path: str) -> str:
    """Return a value that changes when a file is edited, or when a package is installed into a directory."""
    try:
        if path.endswith(os.sep):
            return str(len(set(os.listdir(path)) - {"__pycache__"}))
        status = os.stat(path)
    except OSError:
        return ""
    return f"{status.st_mtime_ns} {status.st_size}"


def _globals(name: str) -> dict:
    """Return a loaded module's variables. This runs no code of a lazy module."""
    try:
        return object.__getattribute__(sys.modules.get(name), "__dict__")
    except AttributeError:
        return {}


def _file(name: str) -> str:
    return str(_globals(name).get("__file__") or "")


def _installed_packages() -> set:
    """Return a checksum of the location of each loaded package from site-packages."""
    paths = (_file(name) for name in list(sys.modules) if "." not in name)
    return {f"{hash(int.from_bytes(os.fsencode(path), 'big')):x}" for path in paths if _is_installed(path)}


def _has_cuda_context() -> bool:
    if getattr(sys.modules.get("torch.cuda"), "_initialized", False):
        return True
    if not os.path.exists("/dev/nvidia-uvm"):
        return False
    with open("/proc/self/maps", "rb") as maps:
        return b"/dev/nvidia-uvm" in maps.read()


def _location(spec) -> str:
    if spec is None:
        return ""
    return spec.origin if spec.has_location else next(iter(spec.submodule_search_locations or ()), "")


def _is_installed(path: str) -> bool:
    return "/site-packages/" in path or "/dist-packages/" in path


def _is_standard(path: str) -> bool:
    return not path or (path.startswith(_STANDARD_LIBRARY) and not _is_installed(path))


class Imports:
    """Observes the main thread's imports, and records those that a standby can safely run ahead of the script."""

    def __init__(self, record: str) -> None:
        self.record = record
        self.in_standby = False
        self.initial_states: dict = {}
        """The state of each random number generator just after its module was imported."""
        self._owner = os.getpid(), _thread.get_ident()
        self.path: list = []
        """The value of `sys.path` before the current library import began."""
        self._packages: dict = {}
        self._missing: set = set()
        """The modules that failed to import. Later attempts are ignored, as a script may retry in every step."""
        self._inside = self._stopped = False
        self._user_module = self._main_file = ""
        self._states: dict = {}
        self._expected = _settings()
        self._handlers, self._own_handlers = _handlers(), set[str]()
        """The result of `_handlers` after the last import, and the keys that the script has changed."""
        self._seen = set(sys.modules)
        self._used: set = set()
        """The random number generators that the script has seeded or used."""
        words = sys.orig_argv
        self._program = words[len(words) - len(sys.argv)].removeprefix("-m") if sys.argv[0] == "-m" else ""
        self._console_script = os.path.dirname(sys.argv[0]) == os.path.dirname(sys.executable)

    def install(self) -> None:
        load = _bootstrap._find_and_load

        def find_and_load(name, import_):
            if name in sys.modules or name in self._missing or self._owner != (os.getpid(), _thread.get_ident()):
                return load(name, import_)
            before = self._safely(self._begin, name)
            try:
                return load(name, import_)
            finally:
                self._safely(self._end, name, before)

        # Use importlib's file name for the wrapper, because warnings and tracebacks skip frames with that name.
        find_and_load.__code__ = find_and_load.__code__.replace(co_filename=load.__code__.co_filename)
        vars(_bootstrap)["_find_and_load"] = find_and_load

    def start_recording(self) -> None:
        self.in_standby = False
        self._owner = os.getpid(), _thread.get_ident()
        self._expected, self._states = _settings(), self.generator_states()
        self._handlers, self._seen = _handlers(), set(sys.modules)
        self._write("started")
        self._watch(*filter(_is_installed, (path + os.sep for path in sys.path)))

    def generator_states(self) -> dict:
        return {name: _generator_state(name) for name in self.initial_states}

    def _safely(self, observe, *arguments):
        """Call `observe`. If it raises, a worker suppresses the error and stops recording, but a standby re-raises.

        An error in this hook, for example during interpreter shutdown, must not change the result of the worker's
        import.
        """
        try:
            return observe(*arguments)
        except Exception:
            if self.in_standby:
                raise
            self._stopped = True
            return None

    def _kind(self, name: str) -> str:
        """Classify a module as "standard" (the standard library), "library" (third-party code) or "user"."""
        package = name.partition(".")[0]
        if package in self._packages:
            return self._packages[package]
        inside, self._inside = self._inside, True  # the finder may import modules itself
        self._packages[package] = "standard"
        try:
            spec = getattr(sys.modules.get(package), "__spec__", None) or _bootstrap._find_spec(package, None)
        except Exception:  # the real import will report this error
            spec = None
        finally:
            self._inside = inside
        if spec is None:
            return self._packages.pop(package)
        path = _location(spec)
        if _is_standard(path):
            return "standard"
        if self._console_script and not self._program and not self.in_standby:
            self._program = package
        # A module outside site-packages normally counts as user code. However, some libraries, including some versions
        # of PyTorch, generate a module and add its directory to `sys.path`. Such a module counts as library code.
        generated = (self._inside or self.in_standby) and os.path.dirname(path) in set(sys.path) - set(self.path)
        own = package == self._program.partition(".")[0] or not (_is_installed(path) or generated)
        self._packages[package] = "user" if own and package != "paramserver" else "library"
        return self._packages[package]

    def _begin(self, name: str) -> "tuple | None":
        """Prepare for an import. Return the process's state if the script itself is importing a library.

        Return None for any other import, such as one that a library makes.
        """
        kind = self._kind(name)
        if kind == "user":
            if self.in_standby:
                raise UserCode(name)
            self._user_module = name
            return None
        if self._inside or self._stopped or self.in_standby:
            return None
        self._own_handlers |= _differing(self._handlers, _handlers())
        self._inside, self._user_module, self.path = True, "", list(sys.path)
        self._write("importing")
        return kind, _settings(), self.generator_states(), _has_cuda_context()

    def _end(self, name: str, before: "tuple | None") -> None:
        module = sys.modules.get(name)
        if name in _GENERATORS and module is not None:
            self.initial_states.setdefault(name, _generator_state(name))
        if self.in_standby:
            return
        path = _location(getattr(module, "__spec__", None))
        if self._packages.get(name.partition(".")[0]) == "user":
            self._watch(path)
        if before is None:
            return
        try:
            if (main := getattr(sys.modules["__main__"], "__file__", "")) != self._main_file:
                self._main_file = main
                self._watch(main)
            new = set(sys.modules) - self._seen
            self._seen |= new
            self._handlers = _handlers()
            self._watch(*(_file(one) for one in new if _is_installed(_file(one)) or one.startswith("paramserver.")))
            obstacle = self._obstacle(*before[1:]) or self._captured_user_code(new)
            if module is None:
                self._missing.add(name)
            if module is None or (obstacle and before[0] == "standard"):
                self._write("skipped")
            elif obstacle:
                self._stopped = True
                if self._program == "paramserver":  # Users cannot change our own commands, so do not warn them.
                    self._write("skipped")
                else:
                    self._write("stop", name, obstacle)
            else:
                lists = map(str, self.path), self._own_handlers, _installed_packages()
                self._write("import", name, path, sys.argv[0], *map("\1".join, lists))
        finally:
            self._inside = False

    def _obstacle(self, settings: dict, states: dict, had_context: bool) -> str:
        """Return why the import that just ended cannot safely run ahead of the script, or "" if it can.

        For example, if the script sets an environment variable and then imports torch, a standby would import torch
        without that variable. That import must therefore be left to the script.
        """
        self._used |= {name for name in states if states[name] != self._states.get(name, self.initial_states[name])}
        self._states = self.generator_states()
        if changed := _differing(settings, self._expected):
            return f"the script changes {min(changed)} before this import"
        self._expected = _settings()
        if drawn := sorted(name for name in self._used if states[name] != self._states[name]):
            return f"this import changes the random state of {drawn[0]} after the script has used it"
        if self._user_module:
            return _IMPORTS_USER_CODE.format(self._user_module)
        return "it creates a CUDA context" if not had_context and _has_cuda_context() else ""

    def _captured_user_code(self, modules: set) -> str:
        """Detect a library that has imported or subclassed something that the script has patched into another one."""
        own = {"__main__", *(package for package, kind in self._packages.items() if kind == "user")}
        for name in (one for one in modules if self._packages.get(one.partition(".")[0]) == "library"):
            for value in list(_globals(name).values()):
                for one in value.__mro__ if issubclass(type(value), type) else [value] * (type(value) is type(_file)):
                    if str(one.__module__).partition(".")[0] in own:
                        return f"{name} uses your {one.__name__}"
        return ""

    def _watch(self, *paths: str) -> None:
        for path in paths:
            if path.endswith(os.sep) or os.path.isfile(path):
                self._write("file", os.path.join(os.getcwd(), path), version(path))

    def _write(self, *fields: str) -> None:
        try:
            with open(self.record, "ab", buffering=0) as file:
                file.write(os.fsencode("\0".join(map(str, fields))) + b"\0\n")
        # Stop recording. With a line missing from the record, a standby could import the libraries in a different order
        # from the script.
        except OSError:
            self._stopped = True


def output_file(record: object, pid: int, stream: int) -> str:
    """Return the file that holds what a standby has printed."""
    return f"{record}.{pid}.{stream}"


def _open_output(record: str, stream: int) -> int:
    return os.open(output_file(record, os.getpid(), stream), os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)


class Standby:
    """Imports the libraries that the launcher names, and then waits to become a worker or to fork one."""

    def __init__(self, imports: Imports, launcher: int, descriptor: int, changing: list) -> None:
        imports.in_standby = True
        import _socket

        self._imports, self._launcher = imports, launcher
        self._changing = changing
        """The environment variables whose values are not known until the restart."""
        self._control = _socket.socket(fileno=descriptor)
        self._environment = dict(os.environ)
        self._failed = self._read_restart_count = False
        self._output = {stream: _open_output(imports.record, stream) for stream in (1, 2)}
        for stream, file in self._output.items():
            os.dup2(file, stream)
        self._descriptors = len(os.listdir("/proc/self/fd"))

    def wait(self) -> None:
        """Serve the launcher's requests. This returns only in the process that must run the script."""
        while True:
            try:
                message, rights, _, _ = self._control.recvmsg(MESSAGE_BYTES, 64)
            except ConnectionResetError:
                # The launcher closed its socket without reading our last reply, which causes this error. The launcher's
                # final message is still queued, so read again.
                continue
            if not message:
                os._exit(0)
            verb, *fields = os.fsdecode(message).split("\0")
            if verb == "import":
                problem = self._import(*fields)
                self._failed |= bool(problem)
                self._reply(f"failed\0{problem[:500]}" if problem else "imported")
                continue
            streams = list(memoryview(rights[0][2]).cast("i"))
            if verb == "fork" and self._can_fork() and not self._fork():
                for stream in streams:
                    os.close(stream)
                continue
            if verb == "fork":
                self._control.send(b"worker\0%d" % os.getpid())
            self._become_worker(streams, dict(field.split("=", 1) for field in fields))
            return

    def _reply(self, message: str) -> None:
        try:
            self._control.send(os.fsencode(message))
        except ConnectionError:
            # The launcher has already told this process to become the worker, and has closed its end.
            return

    def _import(self, name: str, path: str, program: str, directories: str, handlers: str, packages: str) -> str:
        """Import one library as the script would. Return the reason for a failure, or "" on success.

        `sys.argv[0]` and `sys.path` are temporarily set to the worker's `program` and `directories`. `handlers` lists
        what the script had changed before this import, and `packages` what the worker had loaded after it.
        """
        environ = type(os.environ)
        get, iterate = environ.__getitem__, environ.__iter__
        listed: list = []
        read: set = set()

        def noting_get(own, key):
            # Each forked worker needs its own restart count. If a library has already read the count, the standby must
            # therefore not fork. A read does not matter if the library is merely copying the entire environment.
            if key in listed:
                listed.remove(key)
            else:
                read.add(key)
            return get(own, key)

        def noting_iterate(own):
            listed[:] = [RESTART_COUNT, *self._changing]
            return iterate(own)

        own_path, before, loaded = list(sys.path), _handlers(), _installed_packages()
        self._imports.path = sys.path[:] = directories.split("\1")
        sys.argv[0], program = program, sys.argv[0]
        environ.__getitem__, environ.__iter__ = noting_get, noting_iterate  # type: ignore[method-assign]
        try:
            __import__(name)
        except UserCode as error:
            return _IMPORTS_USER_CODE.format(error)
        except BaseException as error:
            return f"importing it before the script raises {type(error).__name__}: {error}"
        finally:
            environ.__getitem__, environ.__iter__ = get, iterate  # type: ignore[method-assign]
            sys.argv[0] = program
            added = [(at, one) for at, one in enumerate(sys.path) if one not in self._imports.path]
            sys.path[:] = own_path
            for at, one in added:
                sys.path.insert(at, one)
        if both := _differing(before, _handlers()).intersection(handlers.split("\1")):
            return f"both the script and this import set {min(both)}"
        if _installed_packages().difference(loaded, packages.split("\1")):
            return "the script replaces a package that it imports"
        self._read_restart_count |= RESTART_COUNT in read
        if stale := read.intersection(self._changing):
            return f"it reads {min(stale)}, which changes at each restart"
        if _location(getattr(sys.modules.get(name), "__spec__", None)) != path:
            return "the script changes where it is found"
        return "it creates a CUDA context" if _has_cuda_context() else ""

    def _can_fork(self) -> bool:
        """Return whether forking is safe. A fork must be equivalent to a process that imported the libraries itself."""
        if self._failed or self._read_restart_count or _thread._count():
            return False
        if self._imports.generator_states() != self._imports.initial_states:
            return False
        if len(os.listdir("/proc/self/fd")) > self._descriptors + 2:  # allow for the two output streams just received
            return False
        # Forking is unsafe while other threads run. The threads of OpenBLAS are harmless, because it stops them
        # whenever the process forks. To exclude them, fork a child that exits at once, and count the threads that
        # remain.
        if len(os.listdir("/proc/self/task")) > 1:
            os.waitpid(os.fork() or os._exit(0), 0)
        return len(os.listdir("/proc/self/task")) == 1

    def _fork(self) -> bool:
        """Fork a worker. Return True in the worker and False in the standby.

        The fork goes through an intermediate process that exits at once. The launcher adopts the orphaned worker and
        becomes its parent.
        """
        import ctypes
        import gc
        import time

        gc.freeze()  # otherwise the worker's first full garbage collection would copy every shared page
        if middle := os.fork():
            os.waitpid(middle, 0)
            return False
        middle = os.getpid()
        if os.fork():
            os._exit(0)
        os.setsid()
        while os.getppid() == middle:
            time.sleep(0.001)
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, _SIGKILL)
        if os.getppid() != self._launcher:
            os._exit(1)
        # Reseed the generators, or every fork would produce the same numbers. This overwrites no library's seed,
        # because `_can_fork` has checked that the generators are untouched.
        for name, state in self._imports.initial_states.items():
            if state is not None:
                _GENERATORS[name][1](sys.modules[name])
        return True

    def _become_worker(self, streams: list, variables: dict) -> None:
        self._control.close()
        for (stream, file), new in zip(self._output.items(), streams, strict=True):
            os.dup2(new, stream)
            os.close(new)
            if not self._failed:
                os.write(stream, os.pread(file, MESSAGE_BYTES, 0))  # replay what the libraries printed during import
            os.close(file)
        if self._failed:
            os.execve(sys.executable, sys.orig_argv, {**self._environment, **variables})
        os.environ.update(variables)


def _step_aside() -> None:
    """Remove this directory from the module search path, and run the sitecustomize that this file shadows, if any."""
    directory, separator, rest = os.environ.pop("PYTHONPATH").partition(os.pathsep)
    if separator:
        os.environ["PYTHONPATH"] = rest
    sys.path.remove(directory)
    sys.path_importer_cache.pop(directory, None)
    own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        sys.modules[__name__] = own
        if error.name != __name__:
            raise


def _main() -> None:
    launcher, control, changing, record = os.environ.pop(VARIABLE).split(":", 3)
    must_wait = bool(control)
    try:
        _step_aside()
        # Install the hook only if the launcher is the parent. Any other parent means either that a wrapper program
        # started this interpreter or that the launcher has exited.
        if os.getppid() == int(launcher):
            imports = Imports(record)
            imports.install()
            if control:
                Standby(imports, int(launcher), int(control), changing.split(",")).wait()
                must_wait = False
            imports.start_recording()
    except BaseException as error:
        if must_wait:
            os.write(_open_output(record, 2), os.fsencode(f"{type(error).__name__}: {error}"))
        raise
    finally:
        if must_wait:  # a failed standby must exit here, or the interpreter would go on to run the script
            os._exit(70)


if __name__ == "sitecustomize" and VARIABLE in os.environ:
    _main()
