"""A pillar root that keeps mistakes in the declaration out of the master's pillar."""
