// HTTP client for the service. It sends the user's token and turns every failure into a readable message.

import { sentence } from "./format.js";

const TOKEN_KEY = "colocate.token";
const TIMEOUT_MS = 30_000;

/** A failed request. `signIn` is true if the user must enter a token. */
export class ApiError extends Error {
  constructor(message, signIn = false) {
    super(message);
    this.signIn = signIn;
  }
}

export const token = {
  get: () => sessionStorage.getItem(TOKEN_KEY),
  set: (value) => sessionStorage.setItem(TOKEN_KEY, value),
  forget: () => sessionStorage.removeItem(TOKEN_KEY),
};

function buildUrl(path, query) {
  const parameters = Object.entries(query).filter(([, value]) => value !== "" && value !== null && value !== undefined);
  return parameters.length ? `${path}?${new URLSearchParams(parameters)}` : path;
}

async function request(path, query, options) {
  const headers = { Accept: "application/json", ...options.headers };
  const bearerToken = token.get();
  if (bearerToken) headers.Authorization = `Bearer ${bearerToken}`;
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(), TIMEOUT_MS);
  const signal = options.signal ? AbortSignal.any([options.signal, timeout.signal]) : timeout.signal;
  try {
    const response = await fetch(buildUrl(path, query), {
      ...options,
      headers,
      signal,
      cache: "no-store",
      credentials: "same-origin",
    });
    return await readResponse(response, bearerToken);
  } catch (error) {
    if (error instanceof ApiError || options.signal?.aborted) throw error;
    if (timeout.signal.aborted) throw new ApiError(`The service did not respond within ${TIMEOUT_MS / 1000} s.`);
    throw new ApiError(
      error instanceof SyntaxError
        ? "The service returned invalid JSON."
        : "Cannot reach the service. The page shows the last data that it received.",
    );
  } finally {
    clearTimeout(timer);
  }
}

async function readResponse(response, bearerToken) {
  if (response.ok) return response.json();
  if (response.status === 401) {
    const bearer = (response.headers.get("WWW-Authenticate") ?? "").toLowerCase().startsWith("bearer");
    if (!bearer) throw new ApiError("The service requires a client certificate.");
    throw new ApiError(bearerToken ? "The service rejected this token." : "", true);
  }
  throw new ApiError(await problemMessage(response), response.status === 403 && Boolean(bearerToken));
}

async function problemMessage(response) {
  try {
    const problem = await response.json();
    return sentence(problem.detail || problem.title);
  } catch {
    return `The service responded with status ${response.status}.`;
  }
}

/** Send a GET request and return the JSON response. Throws `ApiError`. */
export const get = (path, query = {}, signal = undefined) => request(path, query, { signal });

/** Send a POST request with a text body and return the JSON response. Throws `ApiError`. */
export const post = (path, body, query = {}) =>
  request(path, query, { method: "POST", body, headers: { "Content-Type": "application/yaml" } });
