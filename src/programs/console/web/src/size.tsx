// The size of a prefix: an estimate, and an exact count on request.

import { call } from "./api";
import { Card, Facts, Outcome, Show } from "./components";
import { bytes, count, plural, time } from "./format";
import { useAction, useData } from "./hooks";

function Size({ prefix }: { prefix: string }) {
  const estimate = useData((signal) => call("GET size", { prefix }, signal), []);
  const counting = useAction();
  const countKeys = () =>
    counting.run(async () => {
      const { keys } = await call("GET count", { prefix });
      return `Exactly ${plural(keys, "key")} at ${time(Date.now())}.`;
    });
  const countButton = (
    <button type="button" onClick={countKeys}>
      {counting.isRunning ? "Counting…" : "Count exactly"}
    </button>
  );
  return (
    <Card title="Current size" aside={countButton}>
      <Show loaded={estimate}>
        {({ keys, size_bytes }) => (
          <Facts
            facts={{
              Prefix: prefix ? <code class="key">{prefix}</code> : "All keys",
              "Estimated keys": count(keys),
              "Estimated size": bytes(size_bytes),
            }}
          />
        )}
      </Show>
      <Outcome of={counting} />
    </Card>
  );
}

/** The key discards the count when the prefix changes. */
export const PrefixSize = ({ prefix }: { prefix: string }) => <Size key={prefix} prefix={prefix} />;
