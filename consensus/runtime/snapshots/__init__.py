"""Write, send and receive the snapshots of one replica.

Start with `manager`, which connects the other modules. `writer` takes local snapshots and releases the log. `sender`
and `receiver` transfer snapshots between nodes. `rebuild` replaces a state that was found to be incorrect. `rate_limit`
limits the rate of writing and sending.

Every local snapshot starts with a call of `SnapshotWriter.want`, which takes one of these `reasons`:

* `LOG_GREW`: the entries since the last snapshot exceed a limit (`SnapshotWriter.applied`).
* `STATE_SHRANK`: the state is much smaller than the last snapshot, for example after a model was deleted
  (`SnapshotWriter.applied` and `_was_recorded`).
* `SPACE_NEEDED`: the disk budget must release entries that no snapshot covers yet (`SnapshotManager.compact`).
* `LONG_CATCH_UP`: a follower lacks so much log that a snapshot is faster (`SnapshotManager.shorten_catch_up`).
* `TOO_OLD_TO_SEND`: a follower needs a snapshot, and a long log follows the last one (`SnapshotManager._refresh`).
* `PEER_ASKED`: a follower with an incorrect state needs a snapshot that is newer than the last one
  (`SnapshotSender.handle_request`).
* `UNREADABLE`: the last snapshot's file is corrupt (`SnapshotSender._was_read` and `SnapshotManager._tidied`).
* `OWNER_ASKED`: the group's owner has called `GroupHandle.want_snapshot`.
"""
