// The problems that the page shows. Each has a title, a detail, a fix, and possibly a command.

/** Returns the problem for a finding of the nodes. */
export function findingProblem({ level, title, facts, fix }) {
  // The facts often begin with the name of a node, so they keep their case.
  return { isError: level === "error", title, detail: facts, fix: sentence(fix) };
}

/** Returns the problem of a request for the status that has failed. */
export function connectionProblem({ status, message }) {
  if (status === 403) {
    return {
      isError: true,
      title: "This node refuses the console",
      detail: sentence(message),
      fix: "Open the page at the node's IP address, or correct what the message names. With TLS, use a certificate with the role reader or operator.",
    };
  }

  // Only an error from an answer of the node has an HTTP status.
  const cause = status ? sentence(message) : "The node has stopped, or the network to it has failed.";
  return {
    isError: true,
    title: "This node does not respond",
    detail: `${cause} The page retries automatically.`,
    fix: "Open another node's console, and read this node's log on its host.",
    command: "journalctl -u hearthd -n 50",
  };
}

/** Returns a text with a capital letter at its start and a full stop at its end. */
function sentence(text) {
  const trimmed = text.trim().replace(/\.$/, "");
  return `${trimmed.charAt(0).toUpperCase()}${trimmed.slice(1)}.`;
}
