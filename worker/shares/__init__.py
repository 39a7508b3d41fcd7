"""One rank whose processes each exchange a share of the model with the servers. It knows no framework."""
