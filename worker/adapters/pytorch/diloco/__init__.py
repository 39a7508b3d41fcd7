"""Implements `DiLoCo`. `api` has the public class, and `replica` gives it access to the tensors of a module."""
