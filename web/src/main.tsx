import { type FunctionComponent, render } from "preact";
import { useEffect, useErrorBoundary, useState } from "preact/hooks";
import { BadTimes } from "./components/badtimes";
import { Field, IconButton, Search, SearchNotice } from "./components/controls";
import { moveThroughResults } from "./components/found";
import { Loaded, Notice, PageHeader, UnheardAlerts } from "./components/layout";
import { SilencesProvider } from "./components/silences";
import { WithTenant, impliedTenant, knownTenants, releaseTenant } from "./components/tenant";
import { Client, type Session, SessionContext, getToken, reloadIfTokenChanged, setToken, useLoad } from "./lib/api";
import { ThemeContext, useThemeSetting } from "./lib/theme";
import { currentPage, currentSubject, href, interceptLink, navigate, param, setParams, useLocation } from "./lib/url";
import { AlertsPage } from "./pages/alerts";
import { CapacityPage } from "./pages/capacity";
import { FailurePage } from "./pages/failure";
import { FleetPage } from "./pages/fleet";
import { GPUPage, NodePage } from "./pages/hardware";
import { InventoryPage } from "./pages/inventory";
import { JobsPage } from "./pages/jobs";
import { QueryPage } from "./pages/query";
import { RunbookPage } from "./pages/runbook";
import { StatusPage } from "./pages/status";
import { SuspectsPage } from "./pages/suspects";
import { TeamPage } from "./pages/team";
import { WorkloadPage } from "./pages/workload";
import "./style.css";

// web.go lists the same paths, and that of the runbook.
const pages: Record<string, FunctionComponent> = {
  "": FleetPage,
  node: NodePage,
  gpu: GPUPage,
  jobs: JobsPage,
  workload: WorkloadPage,
  failure: FailurePage,
  team: TeamPage,
  capacity: CapacityPage,
  suspects: SuspectsPage,
  inventory: InventoryPage,
  graph: QueryPage,
  alerts: AlertsPage,
  status: StatusPage,
};
const menu = {
  "": "Fleet",
  alerts: "Alerts",
  jobs: "Jobs",
  capacity: "Capacity",
  inventory: "Inventory",
  suspects: "Suspects",
  graph: "Query",
  status: "Status",
};
/** The entries of the menu for pages that have none, unless that is the fleet. */
const sections: Record<string, string> = { workload: "jobs", team: "capacity", runbook: "alerts" };
/** These pages pass their times to the API, which also takes dates and named periods, and reports any error. */
const reportPages = ["capacity", "team"];

/** The pages that a credential for a department opens. The first also takes the place of the fleet. */
const departmentPages = ["capacity", "team", "jobs"];

function App() {
  useLocation();
  const [theme, toggleTheme] = useThemeSetting();
  const [denial, setDenial] = useState<string>();
  useEffect(() => addEventListener("unauthorized", (e) => setDenial((e as CustomEvent).detail)), []);
  // The session is the same for all tenants, and must load even if the URL has a bad one.
  const session = useLoad(() => new Client(undefined, "").get<Session>("status/session"), []);
  const isConfined = Boolean(session.data?.department);
  const isAtHome = isConfined && currentPage() === "";
  useEffect(() => void (isAtHome && location.replace(href(departmentPages[0]))), [isAtHome]);
  const section = currentPage() in menu ? currentPage() : (sections[currentPage()] ?? "");
  const entries = Object.entries(menu).filter(([page]) => !isConfined || departmentPages.includes(page));
  const content = () => {
    // The runbook needs neither a credential nor a querier.
    if (currentPage() === "runbook") return <RunbookPage />;
    const wasSignedInWithoutToken = session.data?.credential && !getToken();
    if (denial !== undefined) return wasSignedInWithoutToken ? <SessionEnded /> : <SignIn reason={denial} />;
    if (session.error?.status === 403) return <SignIn reason={session.error.message} />;
    return (
      <Loaded load={session} what="the session">
        {(session) => (
          <WithTenant session={session}>
            {/* A page starts afresh when its subject changes, so that it never shows the previous subject's data. */}
            <Page key={currentSubject()} session={session} />
          </WithTenant>
        )}
      </Loaded>
    );
  };
  return (
    <ThemeContext value={theme}>
      <header class="top">
        <a class="brand" href={href("")}>
          <img src="assets/icon.svg" alt="" />
          Varve
        </a>
        <nav aria-label="Pages">
          {entries.map(([page, title]) => (
            <a href={href(page)} aria-current={page === section ? "page" : undefined}>
              {title}
            </a>
          ))}
        </nav>
        {session.data?.querier && !isConfined && <FleetSearch />}
        <div class="controls">
          {session.data && <Identity session={session.data} />}
          {getToken() && <button onClick={() => setToken("")}>Sign out</button>}
          <IconButton icon="theme" label="Switch theme" onClick={toggleTheme} />
        </div>
      </header>
      <main>{content()}</main>
    </ThemeContext>
  );
}

function Page({ session }: { session: Session }) {
  const [error] = useErrorBoundary(console.error);
  const Content = pages[currentPage()] ?? FleetPage;
  if (error) return <Notice tone="bad">This page could not be drawn: {String(error)}</Notice>;
  if (!session.querier) return <Notice>This Varve process serves no queries. Open the address of a querier.</Notice>;
  if (session.department) {
    const refusal = (
      <>
        <PageHeader title="Not available" />
        <Notice>This credential is for a department, so it opens only Capacity and Jobs.</Notice>
      </>
    );
    return (
      <SessionContext value={session}>{departmentPages.includes(currentPage()) ? <Content /> : refusal}</SessionContext>
    );
  }
  return (
    <SessionContext value={session}>
      {!session.matchers.length && <UnheardAlerts />}
      <SearchNotice />
      {!reportPages.includes(currentPage()) && <BadTimes />}
      <SilencesProvider>
        <Content />
      </SilencesProvider>
    </SessionContext>
  );
}

/** Filters the fleet page as the user types. On any page, Enter leads to the results, or to the only one. */
function FleetSearch() {
  const placeholder = "Search jobs, pods, nodes, serials";
  const submit = (event: Event) => {
    event.preventDefault();
    const q = String(new FormData(event.target as HTMLFormElement).get("q")).trim();
    if (!q) return;
    if (currentPage()) navigate(href("", { q, go: 1 }));
    else setParams({ q, go: 1 }, "replaceState");
  };
  return (
    <form role="search" onSubmit={submit} onKeyDown={moveThroughResults}>
      {currentPage() ? (
        <input type="search" name="q" aria-label="Search" placeholder={placeholder} />
      ) : (
        <Search label="Search" placeholder={placeholder} />
      )}
    </form>
  );
}

function Identity({ session }: { session: Session }) {
  const { matchers, credential, department } = session;
  return (
    <>
      {matchers.length > 0 && (
        <span class="badge" title={`The credential ${credential} sees only series with these labels.`}>
          {matchers.join(", ")}
        </span>
      )}
      {department && <span class="badge">Department {department}</span>}
      <label class="tenant">
        <span>Tenant</span>
        <Field
          label="Tenant"
          value={param("tenant")}
          placeholder={impliedTenant(session)}
          suggestions={knownTenants(session)}
          onChange={(tenant) => setParams({ tenant: tenant.trim() })}
        />
      </label>
    </>
  );
}

/** Only a request for the document lets a proxy send the user to its identity provider, and back to this view. */
const SessionEnded = () => (
  <div class="card sign-in">
    <h1>Your session has ended</h1>
    <button class="primary" onClick={() => location.reload()}>
      Sign in again
    </button>
  </div>
);

function SignIn({ reason }: { reason: string }) {
  const submit = (event: Event) => {
    event.preventDefault();
    releaseTenant();
    setToken(String(new FormData(event.target as HTMLFormElement).get("token")).trim());
  };
  return (
    <form class="card sign-in" onSubmit={submit}>
      <h1>Sign in</h1>
      <p class="muted">
        Enter a token with the read scope. It is kept until you sign out. An administrator can make one with{" "}
        <code>varve token create</code>. If you use single sign-on, reload this page instead.
      </p>
      {getToken() && <Notice tone="bad">The token was rejected: {reason}</Notice>}
      <input name="token" type="password" aria-label="Token" placeholder="Token" pattern="[ -~]+" required autofocus />
      <button class="primary">Sign in</button>
    </form>
  );
}

/** Reports whether a key goes to an element that takes text, or that picks an option by its first letters. */
function isTyping(event: KeyboardEvent) {
  // event.target would be only the host of a shadow root, such as the one that the PromQL editor is in.
  const [target] = event.composedPath();
  return target instanceof HTMLElement && (target.isContentEditable || target.matches("input, textarea, select"));
}

function focusSearchOnSlash(event: KeyboardEvent) {
  const search = document.querySelector<HTMLElement>("input[type=search]");
  const isSlash = event.key === "/" && !event.ctrlKey && !event.metaKey;
  if (!isSlash || !search || isTyping(event)) return;
  event.preventDefault();
  search.focus();
}

addEventListener("storage", reloadIfTokenChanged);
addEventListener("pageshow", reloadIfTokenChanged); // A page in the back/forward cache misses storage events.
addEventListener("click", interceptLink);
addEventListener("keydown", focusSearchOnSlash);
render(<App />, document.body);
