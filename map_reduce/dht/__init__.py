"""The distributed hash table: the Chord ring, its transport and its two stores."""
