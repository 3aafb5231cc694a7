"""Long runs that kill real processes and check every answer."""
