"""The pillar guard: a pillar root that keeps a broken declaration out of the master's pillar."""
