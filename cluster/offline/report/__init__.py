"""`reward-cluster report`: a summary and an HTML page from the folder of a recording."""
