// Asks for a token, and keeps it until the tab is closed.

const MAX_TOKEN_LENGTH = 4096;

const hasToken = () => sessionStorage.getItem("token") !== null;
const isSigningIn = () => !find("login").hidden;

/** Forgets the token, and shows an empty form for another one. */
function askForToken(reason) {
  sessionStorage.removeItem("token");
  find("login-reason").textContent = reason;
  find("login").hidden = false;
  find("token").value = "";
  find("token").focus();
  showSignIn();
}

/** Handles a rejected request for the status. */
function handleRejectedToken() {
  if (hasToken()) {
    askForToken("This token is wrong, or lacks the permission NodeRead. Enter another one.");
  } else if (!isSigningIn()) {
    askForToken("This cluster requires a token.");
  }
}

/** Shows the button with which the user can change the token, if that may help. */
function showSignIn() {
  const lacksPermission = status !== null && !status.MayManage;
  find("sign-in").hidden = hasToken() || isSigningIn() || !lacksPermission;
  find("sign-out").hidden = !hasToken();
}

/** Closes the form after a request with its token has succeeded. */
function finishSignIn() {
  if (!isSigningIn() || !hasToken()) return;
  find("login").hidden = true;
  find("servers-title").focus({ preventScroll: true });
}

find("login").onsubmit = (event) => {
  event.preventDefault();
  const token = find("token").value.trim();
  if (token === "") return;

  // No request could carry such a token, so the server would never reject it.
  if (/\p{Cc}/u.test(token) || token.length > MAX_TOKEN_LENGTH) {
    askForToken("This is no token, because it has control characters or is too long. Copy it again.");
    return;
  }
  sessionStorage.setItem("token", token);
  find("token").value = "";
  refreshStatus();
};

find("sign-in").onclick = () => askForToken("Enter a token to change the cluster.");

find("sign-out").onclick = () => {
  sessionStorage.removeItem("token");
  // The page must not keep anything that only the token could read.
  location.reload();
};
