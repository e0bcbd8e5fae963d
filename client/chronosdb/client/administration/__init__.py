"""Administration of clusters, dead letters and recurring schedules."""
