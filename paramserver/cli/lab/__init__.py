"""The commands built on `paramserver.lab`: the demo, fault injection (`chaos*`) and the simulator (`sim_*`)."""
