"""The decisions about workers that the phase handlers delegate: who joins, who gets work, and in which rounds."""
