// A stand-in for an OpenID Connect provider, which signs everyone in at once as the same user.
import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";

const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");

/** Starts the provider on a port of loopback. Its ID tokens have the claims. */
export async function startIssuer(port, claims) {
  const url = `http://127.0.0.1:${port}`;
  const { privateKey, publicKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const key = { kid: "test", alg: "RS256" };
  const idToken = () => {
    const exp = Math.floor(Date.now() / 1000) + 3600;
    const content = `${encode(key)}.${encode({ iss: url, exp, ...claims })}`;
    return `${content}.${sign("sha256", Buffer.from(content), privateKey).toString("base64url")}`;
  };
  const documents = {
    "/.well-known/openid-configuration": () => ({
      issuer: url,
      authorization_endpoint: `${url}/authorize`,
      token_endpoint: `${url}/token`,
      jwks_uri: `${url}/keys`,
    }),
    "/keys": () => ({ keys: [{ ...key, ...publicKey.export({ format: "jwk" }) }] }),
    "/token": () => ({ token_type: "Bearer", access_token: "unused", expires_in: 3600, id_token: idToken() }),
  };
  const server = createServer((request, response) => {
    const { pathname, searchParams } = new URL(request.url, url);
    if (pathname === "/authorize") {
      const answer = new URLSearchParams({ code: "granted", state: searchParams.get("state") });
      response.writeHead(302, { Location: `${searchParams.get("redirect_uri")}?${answer}` }).end();
    } else if (documents[pathname]) {
      response.writeHead(200, { "Content-Type": "application/json" }).end(JSON.stringify(documents[pathname]()));
    } else response.writeHead(404).end();
  });
  await once(server.listen(port, "127.0.0.1"), "listening");
  return { stop: () => server.close().closeAllConnections() };
}
