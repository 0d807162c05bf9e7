import { render } from "preact";
import "./style.css";

render(<h1>Varve</h1>, document.body);
