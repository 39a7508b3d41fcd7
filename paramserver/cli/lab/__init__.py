"""The commands built on `paramserver.lab`: the demo, `bench`, fault tests (`chaos*`) and the simulator (`sim_*`)."""
