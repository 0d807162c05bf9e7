// Decides which tenant the pages show. Unless that is the server's default, the URL names it, so that a link means the
// same to everybody.
import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import type { Session } from "../lib/api";
import { param, setParams, withParams } from "../lib/url";
import { Notice } from "./layout";

/** Says why a session cannot show a tenant, or several separated by "|". The server checks the rest of a name. */
function refusal({ tenants }: Session, tenant: string) {
  if (/[^ -~]/.test(tenant)) return "a tenant’s name has only ASCII characters";
  const mayRead = tenants.includes("*") || tenant.split("|").every((name) => tenants.includes(name));
  return mayRead ? "" : "your credential has no access to it";
}

/** Lists the tenants that are worth opening, the best first. */
export function knownTenants({ tenants, tenantsWithData = [], defaultTenant }: Session) {
  const preferred = tenantsWithData.filter((tenant) => tenant === defaultTenant);
  return [...new Set([...preferred, ...tenantsWithData, defaultTenant, ...tenants])].filter((t) => t && t !== "*");
}

/** Returns the tenant that the server reads if the URL names none. */
export const impliedTenant = ({ tenants, defaultTenant }: Session) =>
  tenants.length === 1 && tenants[0] !== "*" ? tenants[0] : defaultTenant;

/** Demotes the URL's tenant to a wish, because the next credential may not be able to read it. */
export function releaseTenant() {
  setParams({ tenant: undefined, wish: param("tenant") || param("wish") }, "replaceState");
}

/** Returns the tenant for a URL that has none, or "" to leave the choice to the server or to a gateway. */
function chooseTenant(session: Session, wish: string) {
  if (wish && !refusal(session, wish)) return wish;
  const [best = ""] = knownTenants(session);
  const isOnlyChoice = session.tenants.length === 1 && !session.tenantsWithData?.length;
  return best === session.defaultTenant || isOnlyChoice ? "" : best;
}

/** Shows its children once the tenant is settled. It never shows another tenant in place of the one in the URL. */
export function WithTenant({ session, children }: { session: Session; children: ComponentChildren }) {
  const wish = param("wish");
  const tenant = param("tenant") || chooseTenant(session, wish);
  const isSettled = tenant === param("tenant") && !wish;
  useEffect(() => {
    if (!isSettled) setParams({ tenant, wish: undefined }, "replaceState");
  }, [isSettled, tenant]);
  if (!isSettled) return null;
  const reason = tenant && refusal(session, tenant);
  if (!reason) return children;
  return (
    <Notice tone="bad">
      <div class="alerts">
        <b>{`Cannot show the tenant “${tenant}”: ${reason}.`}</b>
        {knownTenants(session).map((other) => (
          <a key={other} href={withParams({ tenant: other })}>{`Open ${other}`}</a>
        ))}
      </div>
    </Notice>
  );
}
