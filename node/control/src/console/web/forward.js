// Takes a browser from the status page to the console. The server includes this only where the console needs no token.
// A frame keeps the status page, because the console refuses to be framed.
if (window.top === window) location.replace(`console/${location.hash}`);
