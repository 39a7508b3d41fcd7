"""Measures the configuration that the Helm chart installs, in short runs and in a long job."""
