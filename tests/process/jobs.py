"""Reads a job from real servers, as `paramserver model show` does."""

from paramserver.admin import status
from paramserver.server.observe.jobs import Job, jobs_of
from paramserver.v1 import paramserver_pb2 as pb


def job_of(endpoints: str, name: str) -> Job | None:
    """Return None while the metadata group's leader does not respond, or does not know the job."""
    answers = status.ask_all(endpoints.split(","), jobs=pb.JobsRequest(ranks=16, curves=True))
    return next((job for job in jobs_of(status.reached(answers)) if job.name == name), None)
