"""Serves predictions over HTTP from the newest published weights.

Start with `service`, the HTTP endpoints. `follower` and `sources` supply versions of the weights, and `replica` decides
which version handles a request. `predictors` loads the user's prediction code, `bundled` predicts with the bundled
networks, and `figures` holds the Prometheus metrics.
"""
