// Text that the user has typed, but not saved. It belongs to the tab, so it outlasts pages, reloads and logins.

import { useLayoutEffect, useState } from "preact/hooks";
import type { Session } from "./schema";

export interface Draft {
  /** The only user to whom the draft is shown. */
  user: Session["user"];
  key: string;
  text: string;
  /** `commit_ts` of the version from which the text was copied, or 0 if the key didn't exist. */
  baseTs: number;
  /** Whether that version is JSON. */
  wasJson: boolean;
  isChanged: boolean;
}

type DraftId = Pick<Draft, "user" | "key">;

const PREFIX = "kvorum.draft:";
const DRAFTS_CHANGED = "kvorum-drafts";

const nameOf = ({ user, key }: DraftId) => PREFIX + JSON.stringify([user, key]);
const storedNames = () => Object.keys(sessionStorage).filter((name) => name.startsWith(PREFIX));

const drafts = new Map<string, Draft>(
  storedNames().map((name) => [name, JSON.parse(sessionStorage.getItem(name) ?? "")]),
);

/** The reasons for actions that have not been carried out, by user, page and action. */
export const unsentReasons = new Map<string, string>();

export const findDraft = (id: DraftId) => drafts.get(nameOf(id));

export function putDraft(draft: Draft) {
  const name = nameOf(draft);
  drafts.set(name, draft);
  try {
    if (draft.isChanged) sessionStorage.setItem(name, JSON.stringify(draft));
  } catch {
    // The storage is full. The draft stays in memory, and the browser asks before it leaves the page.
    sessionStorage.removeItem(name);
  }
  dispatchEvent(new Event(DRAFTS_CHANGED));
}

export function deleteDraft(id: DraftId) {
  drafts.delete(nameOf(id));
  sessionStorage.removeItem(nameOf(id));
  dispatchEvent(new Event(DRAFTS_CHANGED));
}

export function deleteAllDrafts() {
  for (const draft of [...drafts.values()]) deleteDraft(draft);
  unsentReasons.clear();
}

export const unsavedDrafts = () => [...drafts.values()].filter((draft) => draft.isChanged);

/** Renders the component again whenever a draft changes. */
function useDraftChanges() {
  const [, setChanges] = useState(0);
  useLayoutEffect(() => {
    const update = () => setChanges((count) => count + 1);
    addEventListener(DRAFTS_CHANGED, update);
    return () => removeEventListener(DRAFTS_CHANGED, update);
  }, []);
}

export function useDraft(id: DraftId) {
  useDraftChanges();
  return findDraft(id);
}

/** Returns the changed drafts of all users. */
export function useUnsavedDrafts() {
  useDraftChanges();
  return unsavedDrafts();
}
