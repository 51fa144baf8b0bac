// Sign in and out, and find out what the token permits.

import { call, token } from "./api.js";
import { form } from "./dialogs.js";
import { h } from "./elements.js";

const INVALID_TOKEN = { message: "invalid token", hint: "use a token from the --gateway-tokens file, without quotes" };

const signOut = document.querySelector("#sign-out");
let signingIn = null; // All requests that are refused wait for the same prompt.

export function isSigningIn() {
  return signingIn !== null;
}

export async function loadPermission(signal) {
  signOut.hidden = !token.get();
  const { permission } = await call("GET", "permission", { signal });
  document.documentElement.dataset.permission = permission; // The stylesheet hides actions that this token does not permit.
}

// Call `load`. If the gateway wants a token, ask for one, and then call `retry`.
export async function signInIfRefused(load, retry) {
  const usedToken = token.get();
  try {
    await load();
  } catch (error) {
    if (error.code !== "token") throw error;
    // The refusal of an old token may arrive after the user has entered a new one.
    if (usedToken === token.get()) signingIn ??= signIn().finally(() => { signingIn = null; });
    await signingIn;
    retry();
  }
}

function signIn() {
  const problem = token.get() ? INVALID_TOKEN : null;
  forgetToken();
  return form({
    title: "Sign in",
    about: "Enter an access token for this gateway. It is stored only until you close this tab.",
    problem,
    fields: [h("label", {}, "Token", h("input", { name: "token", type: "password", required: true, autocomplete: "current-password" }))],
    submit: "Sign in",
    mayCancel: false,
    run: async (values) => {
      token.set(values.get("token").trim());
      try {
        await loadPermission();
      } catch (error) {
        forgetToken();
        throw error.code === "token" ? Object.assign(error, INVALID_TOKEN) : error;
      }
    },
  });
}

function forgetToken() {
  token.forget();
  signOut.hidden = true;
}

signOut.addEventListener("click", () => {
  forgetToken();
  location.reload();
});
