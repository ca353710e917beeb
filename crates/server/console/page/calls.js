// Calls a node, in the name of the user who has logged in.

import { redraw } from "./dom.js";

const STORED = "understudy-login";

export const session = {
  /**
   * The headers that prove the user. They last as long as the tab.
   * @type {Record<string, string>}
   */
  proof: JSON.parse(sessionStorage.getItem(STORED) ?? "{}"),
  isLoginNeeded: false,
  /** Whether a node has accepted the proof. Until then, the page hides what it has loaded with an earlier one. */
  isAccepted: false,
  /** Why the last proof was refused; empty if there was none. */
  refusal: "",
};

export class CallError extends Error {
  /**
   * @param {string} message
   * @param {boolean} isAnswer Otherwise the call may or may not have reached the node.
   */
  constructor(message, isAnswer) {
    super(message);
    this.isAnswer = isAnswer;
  }
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** @param {Record<string, string>} proof */
export function setProof(proof) {
  sessionStorage.setItem(STORED, JSON.stringify(proof));
  Object.assign(session, { proof, isLoginNeeded: false, isAccepted: false, refusal: "" });
}

/**
 * @template {keyof Calls} Name
 * @param {string} node The origin of its console.
 * @param {Name} name
 * @param {object} [input]
 * @returns {Promise<Calls[Name]>}
 */
export async function call(node, name, input = {}, timeoutMs = 30_000) {
  const proof = session.proof;
  let response, body;
  try {
    response = await fetch(`${node}/console/api/${name}`, {
      method: "POST",
      headers: { "content-type": "application/json", ...proof },
      body: JSON.stringify(input),
      credentials: "include",
      signal: AbortSignal.timeout(timeoutMs),
    });
    body = await response.json();
  } catch {
    throw new CallError(`this browser gets no answer from ${node}`, false);
  }
  if (response.ok) return body;
  const message = body.message ?? body.reason;
  if (response.status === 401 && name !== "login" && proof === session.proof && !session.isLoginNeeded) {
    setProof({});
    Object.assign(session, { isLoginNeeded: true, refusal: Object.keys(proof).length > 0 ? message : "" });
    redraw();
  }
  throw new CallError(message, true);
}
