// The editor of a value. A save replaces only a version whose text the user has been shown.

import { useState } from "preact/hooks";
import { Card, Dialog, Value } from "./components";
import { type Draft, deleteDraft, putDraft } from "./drafts";
import { sentence } from "./format";
import { messageOf, onFields } from "./hooks";
import type { KeyDetails, KeyVersion } from "./schema";

/** Returns why the text is not JSON, or `undefined` if it is. */
export function jsonError(text: string): string | undefined {
  try {
    JSON.parse(text, (name, value) => {
      // The browser accepts this, but indexes don't.
      const isBroken = [name, value].some((part) => typeof part === "string" && /\p{Surrogate}/u.test(part));
      if (isBroken) throw new Error("a string has half of a surrogate pair");
      return value;
    });
    return undefined;
  } catch (error) {
    return messageOf(error);
  }
}

export const isJson = (record: KeyVersion | null) =>
  record?.value.encoding === "text" && jsonError(record.value.data) === undefined;

const expires = (record: KeyVersion | null) =>
  record !== null && (record.has_lease || record.expires_unix_ms !== null);

/** Returns the part of a record that the editor can't preserve, if there is one. */
export function editingObstacle(record: KeyVersion | null): string | undefined {
  if (record?.value.encoding === "hex") return "binary data";
  if (record?.value.data.includes("\r")) return "carriage returns";
  return expires(record) ? "a lease or an expiry" : undefined;
}

/** Returns the effects of a save that need a confirmation. `other` is another writer's version, which it replaces. */
function warningsFor({ text, baseTs, wasJson }: Draft, other: KeyVersion | null): string[] {
  const isMeantAsJson = wasJson || isJson(other) || (baseTs === 0 && /^\s*[{[]/.test(text));
  const error = isMeantAsJson && jsonError(text);
  const warnings = [
    error &&
      `The text is not valid JSON, so indexes of its fields won't contain this key. ${sentence(error)}`,
    expires(other) && "The current version has a lease or an expiry. After the save, the key won't expire.",
  ];
  return warnings.filter((warning) => typeof warning === "string");
}

interface Question {
  title: string;
  submit: string;
  warnings: string[];
  onConfirm(): void;
}

interface EditorProps {
  draft: Draft;
  /** The latest state of the key, if it has been read. */
  latest?: KeyDetails;
  onSave(text: string, expectedTs: number): void;
}

export function Editor({ draft, latest, onSave }: EditorProps) {
  const [question, setQuestion] = useState<Question>();
  const record = latest?.record ?? null;
  const latestTs = record?.commit_ts ?? 0;
  const hasConflict = latest !== undefined && latest.at_ts >= draft.baseTs && latestTs !== draft.baseTs;

  function save(expectedTs: number, other: KeyVersion | null) {
    const warnings = warningsFor(draft, other);
    const onConfirm = () => onSave(draft.text, expectedTs);
    if (warnings.length === 0) onConfirm();
    else setQuestion({ title: "Save this text?", submit: "Save anyway", warnings, onConfirm });
  }
  function discard() {
    const onConfirm = () => deleteDraft(draft);
    const warnings = ["Your changes have not been saved."];
    if (draft.isChanged)
      setQuestion({ title: "Discard your text?", submit: "Discard text", warnings, onConfirm });
    else onConfirm();
  }

  return (
    <div class="columns">
      <Card title="Your text">
        <form class="stack" onSubmit={onFields(() => save(draft.baseTs, null))}>
          <label class="field">
            New value
            <textarea
              rows={10}
              spellcheck={false}
              value={draft.text}
              onInput={(event) => putDraft({ ...draft, text: event.currentTarget.value, isChanged: true })}
            />
          </label>
          <div class="buttons">
            <button type="submit" class="primary">
              Save
            </button>
            <button type="button" onClick={discard}>
              Discard
            </button>
          </div>
        </form>
      </Card>
      {hasConflict && (
        <Card title="The other change">
          <p class="notice warn">
            {record
              ? `Version ${record.version} was written after your text was copied. Add what you want to keep to your text.`
              : "The key was deleted after your text was copied."}
          </p>
          {record && <Value label="Current value" value={record.value} />}
          <div class="buttons">
            <button type="button" class="danger" onClick={() => save(latestTs, record)}>
              {record ? `Save over version ${record.version}` : "Save and create the key again"}
            </button>
          </div>
        </Card>
      )}
      {question && (
        <Dialog
          title={question.title}
          submit={question.submit}
          isDangerous
          onClose={(isConfirmed) => {
            setQuestion(undefined);
            if (isConfirmed) question.onConfirm();
          }}
        >
          {question.warnings.map((warning) => (
            <p key={warning}>{warning}</p>
          ))}
        </Dialog>
      )}
    </div>
  );
}
