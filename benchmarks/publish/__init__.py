"""The processes of `benchmarks.publish`: trainers and readers, on our servers, on Redis and on a folder."""
