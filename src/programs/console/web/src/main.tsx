// The frame of the console: login, navigation and theme.

import "uplot/dist/uPlot.min.css";
import "./style.css";

import { type ComponentType, render } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { ApiError, call } from "./api";
import { Page, Show } from "./components";
import { unsavedDrafts, useUnsavedDrafts } from "./drafts";
import { type Route, link, useData, useEvent, useRoute } from "./hooks";
import { LoginPage, LogoutButton, RevocationFailure, useLogout } from "./login";
import { ActivityPage } from "./pages/activity";
import { ConsumersPage } from "./pages/consumers";
import { DataPage } from "./pages/data";
import { IndexesPage } from "./pages/indexes";
import { KeyPage } from "./pages/key";
import { OverviewPage } from "./pages/overview";
import { SagaPage } from "./pages/saga";
import { SagasPage } from "./pages/sagas";
import { ShardsPage } from "./pages/shards";
import { WorkflowPage } from "./pages/workflow";
import { WorkflowsPage } from "./pages/workflows";
import type { Session } from "./schema";
import { SESSION_CHANGED, currentToken } from "./token";

interface Section {
  title: string;
  isVisible(session: Session): boolean;
  /** The navigation links to the first page. */
  pages: Record<string, ComponentType<{ query: Route["query"]; session: Session }>>;
}

const SECTIONS: Section[] = [
  { title: "Overview", isVisible: (user) => user.can_read.cluster, pages: { overview: OverviewPage } },
  { title: "Shards", isVisible: (user) => user.can_read.cluster, pages: { shards: ShardsPage } },
  {
    title: "Data",
    // Users who have lost their grants can still copy their drafts.
    isVisible: ({ user, readable_prefixes }) =>
      readable_prefixes.length > 0 || unsavedDrafts().some((draft) => draft.user === user),
    pages: { data: DataPage, key: KeyPage },
  },
  { title: "Activity", isVisible: (user) => user.can_read.keys, pages: { activity: ActivityPage } },
  { title: "Consumers", isVisible: (user) => user.can_read.consumers, pages: { consumers: ConsumersPage } },
  { title: "Indexes", isVisible: (user) => user.can_read.indexes, pages: { indexes: IndexesPage } },
  { title: "Sagas", isVisible: (user) => user.can_read.sagas, pages: { sagas: SagasPage, saga: SagaPage } },
  {
    title: "Workflows",
    isVisible: (user) => user.can_read.workflows,
    pages: { workflows: WorkflowsPage, workflow: WorkflowPage },
  },
];

const THEME = "kvorum.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");

/** The console follows the system's theme until the user chooses the other one. */
function ThemeButton() {
  const current = () => localStorage.getItem(THEME) ?? (prefersDark.matches ? "dark" : "light");
  const [theme, setTheme] = useState(current);
  useEvent(prefersDark, "change", () => setTheme(current()));
  useEffect(() => void (document.documentElement.dataset.theme = theme), [theme]);
  const other = theme === "dark" ? "light" : "dark";
  const toggle = () => {
    if (prefersDark.matches === (other === "dark")) localStorage.removeItem(THEME);
    else localStorage.setItem(THEME, other);
    setTheme(other);
  };
  return (
    <button
      class="quiet"
      aria-label={`Switch to the ${other} theme`}
      title={`Switch to the ${other} theme`}
      onClick={toggle}
    >
      <svg viewBox="0 0 16 16" width="16" height="16" aria-hidden="true">
        <circle cx="8" cy="8" r="6.5" fill="none" stroke="currentColor" stroke-width="1.5" />
        <path d="M8 1.5a6.5 6.5 0 0 1 0 13z" fill="currentColor" />
      </svg>
    </button>
  );
}

/** Links to the drafts that are not on this page. */
function OtherDrafts({ session, route }: { session: Session; route: Route }) {
  const shownKey = route.page === "key" ? route.query.key : undefined;
  const drafts = useUnsavedDrafts().filter(({ user, key }) => user === session.user && key !== shownKey);
  return drafts.map(({ key }) => (
    <p key={key} class="notice warn">
      You have unsaved text for{" "}
      <a class="key" href={link("key", { key })}>
        {key}
      </a>
      .
    </p>
  ));
}

/** Returns the current session, or `null` if the user must log in. */
function loadSession(signal: AbortSignal): Promise<Session | null> {
  return call("GET session", {}, signal).catch((error) => {
    if (error instanceof ApiError && error.status === 401) return null;
    throw error;
  });
}

function App() {
  const route = useRoute();
  const [logins, setLogins] = useState(0);
  useEvent(window, SESSION_CHANGED, () => setLogins((count) => count + 1));
  const { revocation, revoke, logOut } = useLogout();
  const loaded = useData(loadSession, [logins]);
  const session = loaded.data;
  const sections = SECTIONS.filter((section) => session && section.isVisible(session));
  const firstPage = (section?: Section) => Object.keys(section?.pages ?? {})[0] ?? "";
  const page = route.page || firstPage(sections[0]);
  const section = sections.find(({ pages }) => Object.hasOwn(pages, page));
  const Content = section?.pages[page];

  // Screen readers continue on the new page, as they would after loading a document.
  const main = useRef<HTMLElement>(null);
  const shownPage = useRef(route.page);
  useEffect(() => {
    if (shownPage.current !== route.page) {
      main.current?.focus({ preventScroll: true });
      scrollTo(0, 0);
    }
    shownPage.current = route.page;
  }, [route.page]);

  const content = (session: Session | null) => {
    if (revocation && !revocation.error) return <p class="empty">Logging out…</p>;
    if (!session) return <LoginPage />;
    if (Content) return <Content query={route.query} session={session} />;
    return (
      <Page title="Page not available">
        <p class="notice plain">This page doesn't exist, or your roles don't allow you to see it.</p>
      </Page>
    );
  };
  return (
    <>
      <header>
        <button class="skip" onClick={() => main.current?.focus()}>
          Skip to the content
        </button>
        <a class="brand" href="#/">
          <img src="icon.svg" alt="" width="24" height="24" /> kvorum
        </a>
        <nav aria-label="Sections">
          {sections.map((other) => (
            <a href={link(firstPage(other))} aria-current={other === section ? "page" : undefined}>
              {other.title}
            </a>
          ))}
        </nav>
        <div class="buttons account">
          {session && <span class="muted">{session.user ?? "No TLS: full access"}</span>}
          {currentToken() !== null && <LogoutButton onLogOut={logOut} />}
          <ThemeButton />
        </div>
      </header>
      <main ref={main} tabIndex={-1}>
        {revocation?.error && (
          <RevocationFailure error={revocation.error} onRetry={() => revoke(revocation.token)} />
        )}
        {session && <OtherDrafts session={session} route={route} />}
        <Show loaded={loaded}>{content}</Show>
        {loaded.error && (
          <div>
            <button onClick={loaded.reload}>Try again</button>
          </div>
        )}
      </main>
    </>
  );
}

const root = document.getElementById("app")!;
render(<App />, root);

// A page in the back/forward cache contains no data. When it is restored, it checks the login and reads its data again.
addEventListener("pagehide", () => render(null, root));
addEventListener("pageshow", () => render(<App />, root));

addEventListener("beforeunload", (event) => {
  if (unsavedDrafts().length > 0) event.preventDefault();
});
