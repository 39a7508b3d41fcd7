"""The values that training code passes to the client and receives from it."""
