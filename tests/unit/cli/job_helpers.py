"""Sample jobs, as the leader of the metadata group reports them."""

from dataclasses import replace

from paramserver.server.observe.job_status import Event, JobReport, RankRow, Scalar
from paramserver.wire.job_reports import StepTimes

QUICK = StepTimes(computing=0.02, sending=0.002, waiting=0.07, committing=0.006, receiving=0.002)
SLOW = StepTimes(computing=0.09, sending=0.002, waiting=0.0, committing=0.006, receiving=0.002)


def job_with_straggler(ranks: int = 3, **changes: object) -> JobReport:
    """Return a job whose last rank computes slowly."""
    rows = [
        RankRow(rank=rank, state="exchanging", host=f"h{rank}", device="cuda:0", step=7, since_push_s=0.5, times=QUICK)
        for rank in range(ranks)
    ]
    straggler = replace(rows.pop(), state="computing", restarts=2, waited_s=0.07, waited_share=0.7, times=SLOW)
    job = JobReport(
        model=1,
        name="digits",
        mode="fixed",
        step=7,
        steps_per_s=10.0,
        workers=ranks,
        rank_count=ranks,
        times=QUICK,
        quick_times=QUICK,
        ranks=(straggler, *rows),
        scalars=(Scalar("accuracy", 7, 0.9), Scalar("loss", 7, 0.25, ((0, 2.0), (7, 0.25)))),
        events=(Event(3.0, "rank 1 died"),),
    )
    return replace(job, **changes)
