/** HTTP requests to the service that served this page. */

/** The service's base path, with a trailing slash. */
export const BASE = location.pathname.replace(/\/?$/, "/");

/** A request that hangs would otherwise hold one of the browser's few connections for good. */
const QUERY_TIMEOUT_S = 30;
/** How the service tells a program to send a key. */
const KEY_ADVICE = /send ([\w' ]+) as `Authorization: Bearer <key>`/;

let key = "";

/** Set the API key, which is held in memory only. @param {string} value */
export function useKey(value) {
  // A browser refuses to send other characters, so the service could not reject the key.
  key = value.replace(/[^ -\u00ff]/g, "?");
}

export class ServiceError extends Error {
  /** @param {string} message @param {string} code @param {any} [body] the response body */
  constructor(message, code, body) {
    super(message);
    this.code = code;
    this.body = body;
  }
}

/**
 * Send a request and return the JSON response. Throws ServiceError on any failure.
 * @param {string} path
 * @param {any} [body] if present, the request is a POST
 * @returns {Promise<any>}
 */
export function request(path, body) {
  const signal = body ? undefined : AbortSignal.timeout(1000 * QUERY_TIMEOUT_S);
  return send(path, { method: body ? "POST" : "GET", body: body && JSON.stringify(body), signal }, (response) => response.json());
}

/** Return the body of a GET request. Throws ServiceError on any failure. @param {string} path @returns {Promise<Blob>} */
export function download(path) {
  return send(path, {}, (response) => response.blob());
}

/** @param {string} path @param {RequestInit} options @param {(response: Response) => Promise<any>} read @returns {Promise<any>} */
async function send(path, options, read) {
  const sentKey = key;
  /** @type {Record<string, string>} */
  const headers = { "Content-Type": "application/json", "X-Reward-History": "off" };
  if (key) headers.Authorization = `Bearer ${key}`;
  let response;
  let value;
  try {
    response = await fetch(BASE + path, { ...options, headers });
    value = await (response.ok ? read(response) : response.json());
  } catch {
    if (options.signal?.aborted) throw new ServiceError(`The service did not answer within ${QUERY_TIMEOUT_S} s. Check its log.`, "unreachable");
    throw new ServiceError("Cannot reach the service. Check that it is running.", "unreachable");
  }
  if (response.ok) return value;
  if (response.status === 401 && key !== sentKey) return send(path, options, read); // The key was still being typed.
  const { message = response.statusText, code = String(response.status) } = value?.error ?? {};
  throw new ServiceError(message.replace(KEY_ADVICE, "enter $1 in the field “API key”"), code, value);
}
