// Routing, polling and actions.

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { type Parameters, queryString } from "./api";

export interface Route {
  page: string;
  query: Partial<Record<string, string>>;
}

/** Returns the link to a page. All state that is worth sharing is in the link. */
export function link(page: string, query: Parameters = {}): string {
  return `#/${page}${queryString(Object.fromEntries(Object.entries(query).filter(([, value]) => value !== "")))}`;
}

export function navigate(page: string, query: Parameters = {}) {
  location.hash = link(page, query);
}

/**
 * Like `useEffect`, but cleans up as soon as the component is removed. Preact would wait for the next frame, so a page
 * would enter the back/forward cache with its listeners and requests still active.
 */
export function useMountedEffect(effect: () => () => void, inputs?: unknown[]) {
  const cleanup = useRef<() => void>(undefined);
  function cleanUp() {
    cleanup.current?.();
    cleanup.current = undefined;
  }
  useEffect(() => {
    cleanup.current = effect();
    return cleanUp;
  }, inputs);
  useLayoutEffect(() => cleanUp, []);
}

export function useEvent(target: EventTarget, name: string, listener: () => void) {
  useMountedEffect(() => {
    target.addEventListener(name, listener);
    return () => target.removeEventListener(name, listener);
  });
}

export function useRoute(): Route {
  const [hash, setHash] = useState(location.hash);
  useMountedEffect(() => {
    const update = () => setHash(location.hash);
    addEventListener("hashchange", update);
    update();
    return () => removeEventListener("hashchange", update);
  }, []);
  return useMemo(() => {
    const [, page = "", query = ""] = /^#\/([^?]*)\??(.*)$/.exec(hash) ?? [];
    return { page, query: Object.fromEntries(new URLSearchParams(query)) };
  }, [hash]);
}

export const messageOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

/** Waits for `ms`, and then until the page is visible. A hidden page therefore sends no requests. */
async function pause(ms: number, signal: AbortSignal) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden && !signal.aborted) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

export interface Loaded<T> {
  /** The last successful result. */
  data?: T;
  /** Why the last request has failed. */
  error?: string;
  reload(): void;
}

const RETRY_MS = 2000;

/**
 * Loads data whenever `inputs` change. With `intervalMs`, also repeats the request while the page is visible. `load`
 * receives the previous result for the same inputs.
 */
export function useData<T>(
  load: (signal: AbortSignal, previous?: T) => Promise<T>,
  inputs: unknown[],
  intervalMs?: number,
): Loaded<T> {
  const key = JSON.stringify(inputs);
  const [state, setState] = useState<{ key: string; data?: T; error?: string }>({ key });
  const [reloads, setReloads] = useState(0);
  const current = state.key === key ? state : { data: undefined, error: undefined };
  useMountedEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    void (async () => {
      let { data } = current;
      while (!signal.aborted) {
        let error: string | undefined;
        try {
          data = await load(signal, data);
        } catch (thrown) {
          error = messageOf(thrown);
        }
        if (!signal.aborted) setState({ key, data, error });
        if (intervalMs === undefined) return;
        await pause(error === undefined ? intervalMs : RETRY_MS, signal);
      }
    })();
    return () => controller.abort();
  }, [key, reloads]);
  return { data: current.data, error: current.error, reload: () => setReloads((count) => count + 1) };
}

export interface ActionState {
  isRunning?: boolean;
  /** Whether the user has requested another action while this one was running. */
  hasRefused?: boolean;
  message?: string;
  error?: string;
}

/** Runs actions of the user, one at a time. An action returns the message that reports its success. */
export function useAction() {
  const [state, setState] = useState<ActionState>({});
  async function run(action: () => Promise<string>) {
    if (state.isRunning) return setState((running) => ({ ...running, hasRefused: true }));
    setState({ isRunning: true });
    const outcome = await action().then(
      (message) => ({ message }),
      (error: unknown) => ({ error: messageOf(error) }),
    );
    setState(({ hasRefused }) => ({ ...outcome, hasRefused }));
  }
  return { ...state, run };
}

/** Returns a handler that receives the fields of a form instead of submitting it. */
export function onFields(handle: (fields: Partial<Record<string, string>>) => void) {
  return (event: SubmitEvent) => {
    event.preventDefault();
    const fields = [...new FormData(event.currentTarget as HTMLFormElement)];
    handle(Object.fromEntries(fields.map(([name, value]) => [name, String(value)])));
  };
}

export const HISTORY_S = 900;

/** Returns the length of the history to request, given the time at which the previous request was sent. */
export function missingSeconds(previousMs: number | undefined, minimum: number): number {
  const elapsed = previousMs === undefined ? HISTORY_S : Math.ceil((Date.now() - previousMs) / 1000) + 6;
  return Math.min(Math.max(elapsed, minimum), HISTORY_S);
}

/** Appends new points to a history. They replace older points for the same time. */
export function extendHistory<Point extends { unix_ms: number }>(old: Point[] = [], fresh: Point[]): Point[] {
  const [first, last] = [fresh[0], fresh.at(-1)];
  if (!first || !last) return old;
  const isKept = ({ unix_ms }: Point) => unix_ms < first.unix_ms && unix_ms > last.unix_ms - HISTORY_S * 1000;
  return [...old.filter(isKept), ...fresh];
}
