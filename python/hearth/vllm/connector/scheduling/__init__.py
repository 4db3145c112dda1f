"""The decisions and the state of the connector in the scheduler."""
