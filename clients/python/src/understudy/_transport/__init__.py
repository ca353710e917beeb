"""Gets a request to the right node: `router` retries, `locator` chooses the node, and `node` makes one attempt."""
