// Bundles src into dist, which web.go embeds. With --watch, it rebuilds on every change.
import { readdirSync, rmSync } from "node:fs";
import { context } from "esbuild";

for (const name of readdirSync("dist")) if (name !== ".gitignore") rmSync(`dist/${name}`);
const build = await context({
  entryPoints: ["src/main.tsx", "src/index.html", "src/icon.svg"],
  loader: { ".html": "copy", ".svg": "copy" },
  outdir: "dist",
  bundle: true,
  splitting: true, // Only the pages with an editor load CodeMirror.
  format: "esm",
  target: "es2022",
  minify: true,
  logLevel: "warning",
});
if (process.argv.includes("--watch")) await build.watch();
else await build.rebuild().finally(() => build.dispose());
