"""The integration with the Trainer of Hugging Face Transformers. `paramserver.transformers` exports its names."""
