// The token of this tab.
//
// It is not a cookie, so the browser never adds it to requests from other websites. It is in session storage, which
// belongs to one tab, and is deleted with it. A logout can't reach the storage of other tabs, or the copy that a page in
// the back/forward cache has. So all logins share a random marker in local storage, which a logout deletes. A token is
// used only while the marker is the one from its login.

const TOKEN = "kvorum.token";
const MARKER = "kvorum.marker";

/** The window receives this event when the user logs in or out, and when the token is no longer accepted. */
export const SESSION_CHANGED = "kvorum-session";

const isLoggedOut = () => sessionStorage.getItem(MARKER) !== localStorage.getItem(MARKER);

export const currentToken = () => (isLoggedOut() ? null : sessionStorage.getItem(TOKEN));

/** Returns the token of this tab if the user has logged out on any page. It remains to be revoked. */
export const loggedOutToken = () => (isLoggedOut() ? sessionStorage.getItem(TOKEN) : null);

export function storeToken(token: string) {
  const marker = localStorage.getItem(MARKER) ?? crypto.getRandomValues(new Uint32Array(4)).join("-");
  localStorage.setItem(MARKER, marker);
  sessionStorage.setItem(MARKER, marker);
  sessionStorage.setItem(TOKEN, token);
  dispatchEvent(new Event(SESSION_CHANGED));
}

export function deleteToken() {
  sessionStorage.removeItem(TOKEN);
  sessionStorage.removeItem(MARKER);
  dispatchEvent(new Event(SESSION_CHANGED));
}

/** Stops all pages of this browser from using their tokens. Other tabs receive the event `storage`. */
export const logOutAllPages = () => localStorage.removeItem(MARKER);
