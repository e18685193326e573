// Logging in and out.

import { useEffect, useRef, useState } from "preact/hooks";
import { ApiError, call } from "./api";
import { Alert, Dialog, Field, Page } from "./components";
import { deleteAllDrafts, useUnsavedDrafts } from "./drafts";
import { plural, sentence } from "./format";
import { messageOf, onFields, useAction, useEvent } from "./hooks";
import { deleteToken, logOutAllPages, loggedOutToken, storeToken } from "./token";

type Credentials = { user: string; password: string };

/** Requests a token. If the user submits other credentials in the meantime, these decide the outcome. */
async function requestToken(latest: { current: Credentials }): Promise<string> {
  for (;;) {
    const sent = latest.current;
    const [reply] = await Promise.allSettled([call("POST login", sent)]);
    if (latest.current.user !== sent.user || latest.current.password !== sent.password) continue;
    if (reply.status === "rejected") throw reply.reason;
    return reply.value.token;
  }
}

export function LoginPage() {
  const action = useAction();
  const drafts = useUnsavedDrafts();
  const latest = useRef<Credentials>({ user: "", password: "" });
  const logIn = onFields(({ user = "", password = "" }) => {
    latest.current = { user, password };
    if (action.isRunning) return;
    void action.run(async () => {
      storeToken(await requestToken(latest));
      return "";
    });
  });
  return (
    <div class="login">
      <Page title="Log in">
        {drafts.length > 0 && (
          <p class="notice warn">
            Your login has ended. To continue with your unsaved text, log in again in this tab.
          </p>
        )}
        <form class="card stack" onSubmit={logIn}>
          <p class="muted">Use the name and password of a user of this cluster.</p>
          <Field label="User" name="user" autocomplete="username" required />
          <Field label="Password" name="password" type="password" autocomplete="current-password" required />
          <Alert message={action.error} />
          <button type="submit" class="primary">
            Log in
          </button>
          <p role="status" class="muted">
            {action.isRunning && "Logging in…"}
          </p>
        </form>
      </Page>
    </div>
  );
}

/** The revocation of a token. It is in progress unless it has an error. */
interface Revocation {
  token: string;
  error?: string;
}

/** Deletes and revokes the token of this tab when the user logs out, here or on another page. */
export function useLogout() {
  const [revocation, setRevocation] = useState<Revocation>();
  async function revoke(token: string) {
    setRevocation({ token });
    try {
      await call("POST logout", {}, undefined, token);
      setRevocation(undefined);
    } catch (error) {
      const isInvalid = error instanceof ApiError && error.status === 401;
      setRevocation(isInvalid ? undefined : { token, error: messageOf(error) });
    }
  }
  function finishLogout() {
    const token = loggedOutToken();
    if (token === null) return;
    void revoke(token);
    deleteToken();
  }
  useEffect(finishLogout, []);
  useEvent(window, "storage", finishLogout);
  function logOut() {
    deleteAllDrafts();
    logOutAllPages();
    finishLogout();
  }
  return { revocation, revoke, logOut };
}

export function RevocationFailure({ error, onRetry }: { error: string; onRetry(): void }) {
  const risk =
    "Your login could not be revoked. This browser no longer uses it, but a copy may work until it expires.";
  return (
    <>
      <Alert message={`${risk} ${sentence(error)}`} />
      <div>
        <button type="button" onClick={onRetry}>
          Revoke it again
        </button>
      </div>
    </>
  );
}

export function LogoutButton({ onLogOut }: { onLogOut(): void }) {
  const drafts = useUnsavedDrafts();
  const [isAsking, setAsking] = useState(false);
  return (
    <>
      <button type="button" onClick={() => (drafts.length > 0 ? setAsking(true) : onLogOut())}>
        Log out
      </button>
      {isAsking && (
        <Dialog
          title="Discard the unsaved text?"
          submit="Discard and log out"
          isDangerous
          onClose={(isConfirmed) => {
            setAsking(false);
            if (isConfirmed) onLogOut();
          }}
        >
          <p>Logging out deletes {plural(drafts.length, "draft")} in this tab.</p>
        </Dialog>
      )}
    </>
  );
}
