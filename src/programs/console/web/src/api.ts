// A typed client for the HTTP API.

import type { Endpoints, ErrorReply } from "./schema";
import { currentToken, deleteToken } from "./token";

const TIMEOUT_MS = 45_000;

export class ApiError extends Error {
  constructor(
    readonly status: number,
    message: string,
  ) {
    super(message);
  }
}

export type Parameters = Record<string, string | number | null | undefined>;

export function queryString(parameters: Parameters): string {
  const pairs = Object.entries(parameters).flatMap(([name, value]) =>
    value == null ? [] : [[name, `${value}`]],
  );
  return pairs.length > 0 ? `?${new URLSearchParams(pairs)}` : "";
}

type Input<E> = E extends { query: infer Query } ? Query : E extends { body: infer Body } ? Body : {};
type Output<E extends { reply: unknown }> = E extends { unchanged: null } ? E["reply"] | null : E["reply"];

export async function call<Name extends keyof Endpoints>(
  name: Name,
  input: Input<Endpoints[Name]>,
  signal?: AbortSignal,
  token = currentToken(),
): Promise<Output<Endpoints[Name]>> {
  const [method, path] = name.split(" ");
  const isRead = method === "GET";
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(`api/v1/${path}${isRead ? queryString(input as Parameters) : ""}`, {
    method,
    headers: { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) },
    body: isRead ? undefined : JSON.stringify(input),
    // The token must be revoked even if the user closes the tab at once.
    keepalive: name === "POST logout",
    signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
  }).catch(() => {
    const advice = isRead
      ? "If it is down, open the console of another node."
      : "The change may have taken effect.";
    throw new ApiError(0, `The node that serves this console doesn't reply. ${advice}`);
  });
  if (response.ok) return response.status === 204 ? (null as never) : response.json();
  if (response.status === 401 && token !== null && token === currentToken()) deleteToken();
  // A proxy may reply with something other than JSON.
  const reply: Partial<ErrorReply> = await response.json().catch(() => ({}));
  throw new ApiError(
    response.status,
    reply.error?.message ?? `The request failed with status ${response.status}.`,
  );
}
